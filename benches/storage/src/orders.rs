//! Seeded JSON orders and their index entries. The fields and distributions are those of `benches/documents/orders.py`.

use std::fmt::Write;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::work::{self, Choices, Put};

/// The prefix of every key.
pub const PREFIX: &[u8] = b"order/";

/// The first key after those with the prefix.
pub const PREFIX_END: &[u8] = b"order0";

/// Length of every key in bytes.
pub const KEY_BYTES: usize = PREFIX.len() + work::KEY_BYTES;

/// The approximate length of an order in bytes.
pub const ORDER_BYTES: usize = 600;

const STATUSES: [&str; 6] = ["placed", "paid", "picked", "shipped", "delivered", "refunded"];

/// Names and products repeat, and references do not, so that orders compress like real ones.
static WORDS: LazyLock<Vec<String>> = LazyLock::new(|| (0..5_000).map(word).collect());

/// The key of an order. Key order is unrelated to insertion order.
pub fn key(number: u64) -> Vec<u8> {
    [PREFIX, &work::key(number)].concat()
}

/// An order with its key. Each revision changes the status, which is indexed.
pub fn order(number: u64, revision: usize) -> Put {
    let mut choices = Choices::new(number);
    let mut draw = |bound: usize| choices.below(bound as u64) as usize;
    let [first, last, street, city] = std::array::from_fn(|_| &WORDS[draw(WORDS.len())]);
    let (mut lines, mut total) = (String::with_capacity(ORDER_BYTES), 0);
    for _ in 0..2 + draw(3) {
        let (product, quantity) = (draw(10_000), 1 + draw(4));
        let (sku, price) = (product * 7919 % 1_000_000, 99 + product * 613 % 20_000);
        let (brand, model) = (&WORDS[product / 2], &WORDS[product % 997]);
        write!(
            lines,
            r#"{{"sku":"P-{sku:06}","title":"{brand} {model}","price":{price},"quantity":{quantity}}},"#
        )
        .expect("writing to a string cannot fail");
        total += price * quantity;
    }
    let created = draw(29_000_000);
    let json = format!(
        concat!(
            r#"{{"number":{},"customer":"C-{:06}","status":"{}","created":"{}","updated":"{}","#,
            r#""email":"{}.{}@example.org","shipping":{{"name":"{} {}","street":"{} {} Street","city":"{}","#,
            r#""postcode":"{:05}","service":"{}"}},"lines":[{}],"#,
            r#""payment":{{"method":"{}","reference":"{:012x}{:012x}"}},"currency":"EUR","total":{}}}"#,
        ),
        number,
        draw(100_000),
        STATUSES[(draw(STATUSES.len()) + revision) % STATUSES.len()],
        timestamp(created),
        timestamp(created + 3600 * revision),
        first.to_ascii_lowercase(),
        last.to_ascii_lowercase(),
        first,
        last,
        1 + draw(300),
        street,
        city,
        draw(100_000),
        ["standard parcel", "express courier", "collection point"][draw(3)],
        lines.trim_end_matches(','),
        ["card", "invoice", "wallet"][draw(3)],
        draw(1 << 48),
        draw(1 << 48),
        total,
    );
    Put { key: key(number), value: json.into_bytes() }
}

/// An order's index entries, sorted: by customer, and by status and creation time. Each ends with the key.
pub fn entries(key: &[u8], order: &[u8]) -> [Bytes; 2] {
    // The indexed fields are the first three strings. A JSON parser would add its own cost to that of the stores.
    let mut strings = order.split(|byte| *byte == b'"').skip(5).step_by(4);
    let [customer, status, created] = std::array::from_fn(|_| strings.next().unwrap_or_default());
    [[b"c", customer, key].join(&0).into(), [b"s", status, created, key].join(&0).into()]
}

fn word(seed: u64) -> String {
    let mut choices = Choices::new(!seed);
    let mut letter = |of: &[u8]| char::from(of[choices.below(of.len() as u64) as usize]);
    let mut word: String =
        (0..2 + seed % 3).flat_map(|_| [letter(b"bdfghjklmnprstvz"), letter(b"aeiou")]).collect();
    word[..1].make_ascii_uppercase();
    word
}

/// Formats a time in a year whose months have 28 days.
fn timestamp(seconds: usize) -> String {
    let (days, hour, minute) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    format!("2025-{:02}-{:02}T{hour:02}:{minute:02}:{:02}Z", 1 + days / 28, 1 + days % 28, seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_have_the_stated_average_length() {
        let bytes: usize = (0..1000).map(|number| order(number, 0).value.len()).sum();
        assert!((bytes / 1000).abs_diff(ORDER_BYTES) < 10, "{bytes}");
    }

    #[test]
    fn entries_hold_the_indexed_fields() {
        let value = order(7, 1).value;
        let json: serde_json::Value = serde_json::from_slice(&value).unwrap();
        let [customer, status, created] =
            ["customer", "status", "created"].map(|it| json[it].as_str().unwrap());
        assert_eq!(
            entries(b"k", &value),
            [format!("c\0{customer}\0k"), format!("s\0{status}\0{created}\0k")]
        );
    }
}
