//! The shop's accounts and orders. Accounts are numbered: first the merchants, then the fee stripes, then the users.

use std::fmt::{self, Write as _};

pub(crate) const MERCHANTS: u64 = 5_000;

/// PostgreSQL's fee account is striped by payer, so that it is not a hot row.
const FEE_STRIPES: u64 = 1_000;

pub(super) const FIRST_USER: u64 = MERCHANTS + FEE_STRIPES;

/// The first balance of every account, in cents. No run exhausts it.
pub(crate) const OPENING_BALANCE: i64 = 1_000_000_000_000;

const ORDER_BYTES: usize = 600;

/// The time of order 0, 2025-01-01, in milliseconds since 1970.
const FIRST_TIME_MS: u64 = 1_735_689_600_000;

#[derive(Clone, Debug)]
pub(crate) struct Order {
    /// The primary key. The client chooses it, so a repeated checkout is rejected.
    pub(crate) id: u64,
    pub(crate) user: u64,
    pub(crate) merchant: u64,
    /// Unique among the user's orders.
    pub(crate) reference: String,
    pub(crate) created_ms: u64,
    pub(crate) cents: i64,
}

impl Order {
    pub(crate) fn new(id: u64, user: u64, merchant: u64) -> Self {
        let cents = 500 + (hash(id, 0) % 20_000).cast_signed();
        Self { id, user, merchant, reference: reference(id), created_ms: FIRST_TIME_MS + id, cents }
    }

    /// The accounts of the payer, the fee and the merchant, each with its change. The hottest is the last.
    pub(crate) fn postings(&self) -> [(u64, i64); 3] {
        let (stripe, fee) = (fee_stripe(self.user), self.cents / 50);
        [(self.user, -self.cents), (stripe, fee), (self.merchant, self.cents - fee)]
    }

    /// The whole order without its ID, padded to [`ORDER_BYTES`].
    pub(crate) fn json(&self) -> String {
        let mut json = String::with_capacity(ORDER_BYTES);
        self.write_up_to_note(&mut json).expect("writing to a string cannot fail");
        json.push_str(&".".repeat((ORDER_BYTES - 3).saturating_sub(json.len())));
        json + r#""}}"#
    }

    fn write_up_to_note(&self, json: &mut String) -> fmt::Result {
        let Self { id, user, merchant, reference, created_ms, cents } = self;
        write!(json, r#"{{"user":{user},"reference":"{reference}","created":{created_ms},"#)?;
        write!(json, r#""merchant":{merchant},"cents":{cents},"details":{{"lines":"#)?;
        for line in 1..=4 {
            let number = hash(*id, line);
            json.push(if line == 1 { '[' } else { ',' });
            write!(json, r#"{{"sku":"sku-{}","name":"Item {number:x}","#, number % 100_000)?;
            write!(json, r#""quantity":{},"cents":{}}}"#, 1 + number % 3, number % 4_999)?;
        }
        write!(json, r#"],"address":{{"name":"Customer {user}","street":"{user} Main Street"}},"note":""#)
    }
}

/// The account that receives a user's fees, if they are striped.
pub(super) fn fee_stripe(user: u64) -> u64 {
    MERCHANTS + user % FEE_STRIPES
}

pub(super) fn reference(id: u64) -> String {
    format!("{:016x}", hash(id, 0))
}

/// Returns an order's pseudo-random numbers (SplitMix64). With one `salt`, no two orders get the same.
pub(crate) fn hash(id: u64, salt: u64) -> u64 {
    let mixed = (id ^ (salt << 56)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_is_padded_json() {
        let json = Order::new(7, FIRST_USER, 3).json();
        assert_eq!(json.len(), ORDER_BYTES);
        let order: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(order["details"]["lines"].as_array().unwrap().len(), 4);
    }
}
