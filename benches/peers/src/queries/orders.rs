//! The generated orders, and the results that queries on them must have.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use jiff::Timestamp;

/// The limit of "open orders by date".
pub const OPEN_LIMIT: u64 = 50;

/// The limit of "a user's last orders".
pub const USER_LIMIT: u64 = 20;

const ORDERS_PER_USER: u64 = 40;

/// The time of the first order, 2025-01-01, in seconds since 1970.
const FIRST_TIME: i64 = 1_735_689_600;

/// Totals are spread evenly below this many cents.
const CENTS_MAX: u64 = 100_000;

/// One order.
#[derive(Debug)]
pub struct Order {
    pub key: String,
    pub user: String,
    pub status: &'static str,
    /// RFC 3339, in UTC.
    pub created: String,
    pub cents: u64,
    pub sku: String,
}

impl Order {
    pub fn json(&self) -> String {
        let Self { user, status, created, sku, .. } = self;
        let total = decimal(self.cents);
        let head = format!(r#""user":"{user}","status":"{status}","created":"{created}","total":{total}"#);
        format!(r#"{{{head},"lines":[{{"sku":"{sku}","quantity":1}}]}}"#)
    }
}

/// A shop's order history, in which only the newest 1% of the orders are open.
#[derive(Debug)]
pub struct Orders {
    count: u64,
    next_number: Cell<u64>,
    totals: OnceCell<BTreeMap<String, String>>,
}

impl Orders {
    pub fn new(count: u64) -> Self {
        Self { count, next_number: Cell::new(count), totals: OnceCell::new() }
    }

    /// Returns a number that no loaded order has, and that was not returned before.
    pub fn fresh_number(&self) -> u64 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    pub fn order(&self, number: u64) -> Order {
        let time = Timestamp::from_second(FIRST_TIME + number.cast_signed()).expect("the time is in range");
        let status = match scatter(number) % 10 {
            _ if number >= self.first_open() => "open",
            0 => "returned",
            1 => "paid",
            _ => "shipped",
        };
        Order {
            key: key(number),
            user: user_name(number % self.users()),
            status,
            created: time.to_string(),
            cents: (scatter(number) >> 8) % CENTS_MAX,
            sku: format!("sku-{}", scatter(number) % 5_000),
        }
    }

    /// All loaded orders, in chunks of at most `size`.
    pub fn chunks(&self, size: u64) -> impl Iterator<Item = Vec<Order>> {
        (0..self.count.div_ceil(size)).map(move |chunk| {
            (chunk * size..self.count.min((chunk + 1) * size)).map(|number| self.order(number)).collect()
        })
    }

    /// The numbers of the oldest open orders.
    pub fn oldest_open(&self) -> Vec<u64> {
        (self.first_open()..).take(OPEN_LIMIT as usize).collect()
    }

    /// Picks a user, and returns the name and the numbers of that user's last orders, newest first.
    pub fn user(&self, sample: u64) -> (String, Vec<u64>) {
        let user = scatter(sample) % self.users();
        let positions = (0..(self.count - user).div_ceil(self.users())).rev().take(USER_LIMIT as usize);
        (user_name(user), positions.map(|position| user + position * self.users()).collect())
    }

    /// The sum of the totals by status.
    pub fn totals(&self) -> &BTreeMap<String, String> {
        self.totals.get_or_init(|| {
            let mut sums = BTreeMap::new();
            for order in (0..self.count).map(|number| self.order(number)) {
                *sums.entry(order.status).or_insert(0) += order.cents;
            }
            sums.into_iter().map(|(status, cents)| (status.to_owned(), decimal(cents))).collect()
        })
    }

    fn users(&self) -> u64 {
        self.count / ORDERS_PER_USER
    }

    fn first_open(&self) -> u64 {
        self.count - self.count / 100
    }
}

/// Returns the number of an order. Only the order's exact key has that number.
pub fn number_of(key: &[u8]) -> Result<u64> {
    let digits = key.strip_prefix(b"order/").filter(|it| it.len() == 9 && it.iter().all(u8::is_ascii_digit));
    let digits = digits.with_context(|| format!("wrong key of an order: {}", key.escape_ascii()))?;
    Ok(digits.iter().fold(0, |number, digit| number * 10 + u64::from(digit - b'0')))
}

fn key(number: u64) -> String {
    format!("order/{number:09}")
}

fn user_name(user: u64) -> String {
    format!("u{user}")
}

fn decimal(cents: u64) -> String {
    format!("{}.{:02}", cents / 100, cents % 100)
}

/// Maps consecutive numbers to unrelated ones (Fibonacci hashing).
pub fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_key_has_a_number() {
        assert_eq!(number_of(key(1_207).as_bytes()).unwrap(), 1_207);
        for wrong in ["order/1207", "order/+00001207", "order/0000001207", "other/000001207"] {
            assert!(number_of(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
