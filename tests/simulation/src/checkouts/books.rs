//! The orders that the buyers have sent, and what a snapshot must contain because of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::{counter, v1};

pub(super) const PREFIX: &str = "shop/";
pub(super) const ORDERS: &str = "shop/order/";

/// No balance may fall below this.
pub(super) const BALANCE_MIN: i64 = -80;

#[derive(Default)]
pub(super) struct Books {
    /// In the order of their numbers.
    pub(super) orders: Vec<(Order, Outcome)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Order {
    pub(super) number: usize,
    pub(super) user: u64,
    pub(super) amount: i64,
    /// Unique among the user's orders.
    pub(super) reference: u64,
    /// Unique among all orders.
    pub(super) coupon: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Unknown,
    NotApplied,
    /// These have the time of their response.
    Applied(Duration),
    Duplicate(Duration),
}

impl Order {
    pub(super) fn key(&self) -> Bytes {
        format!("{ORDERS}{{{}}}/{}", self.user, self.number).into()
    }

    pub(super) fn value(&self) -> Bytes {
        let coupon = self.coupon.map_or_else(|| "null".to_owned(), |coupon| coupon.to_string());
        format!(r#"{{"reference":{},"coupon":{coupon}}}"#, self.reference).into()
    }

    /// The changes of the user's, the merchant's and the fee account's balances.
    pub(super) fn postings(&self) -> [(Bytes, i64); 3] {
        let payer = format!("{PREFIX}balance/{{{}}}", self.user).into();
        [
            (payer, -self.amount),
            ("shop/balance/merchant".into(), self.amount - 1),
            ("shop/balance/fees".into(), 1),
        ]
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        let shares_coupon = self.coupon.is_some() && self.coupon == other.coupon;
        self.number != other.number
            && (shares_coupon || (self.user, self.reference) == (other.user, other.reference))
    }
}

/// The counter of how often the order with this key was shipped.
pub(super) fn shipments_of(order: &[u8]) -> Bytes {
    [b"shop/shipped/", order].concat().into()
}

impl Books {
    /// Checks a snapshot that was requested at `began`, and returns the number of orders that are not shipped yet.
    pub(super) fn check(&self, items: Vec<v1::ScanItem>, began: Duration) -> Result<usize, String> {
        let mut stored: BTreeMap<Bytes, Bytes> =
            items.into_iter().map(|item| (item.key, item.value)).collect();
        let sent = self.orders.iter().map(|(order, _)| order);
        let placed: Vec<&Order> =
            sent.filter(|order| stored.remove(&order.key()) == Some(order.value())).collect();
        let numbers: BTreeSet<usize> = placed.iter().map(|order| order.number).collect();
        for (order, outcome) in &self.orders {
            let (is_placed, other) =
                (numbers.contains(&order.number), placed.iter().find(|it| it.conflicts_with(order)));
            let agrees = match *outcome {
                Outcome::Unknown => true,
                Outcome::NotApplied => !is_placed,
                Outcome::Applied(at) => is_placed || at >= began,
                Outcome::Duplicate(at) => !is_placed && (other.is_some() || at >= began),
            };
            if !agrees || (is_placed && other.is_some()) {
                return Err(format!(
                    "{order:?} ended as {outcome:?}; stored: {is_placed}; conflicts with {other:?}"
                ));
            }
        }
        let (mut expected, mut unshipped) = (BTreeMap::<Bytes, i64>::new(), 0);
        for order in placed {
            order.postings().into_iter().for_each(|(key, delta)| *expected.entry(key).or_default() += delta);
            let shipments = Some(shipments_of(&order.key())).filter(|key| stored.contains_key(key));
            unshipped += usize::from(shipments.is_none());
            expected.extend(shipments.map(|key| (key, 1)));
        }
        let is_within_bounds = expected.values().all(|balance| *balance >= BALANCE_MIN);
        let expected: BTreeMap<_, _> =
            expected.into_iter().map(|(key, sum)| (key, counter::format(sum))).collect();
        match is_within_bounds && stored == expected {
            true => Ok(unshipped),
            false => Err(format!("the counters are {stored:?}, and the orders add up to {expected:?}")),
        }
    }
}
