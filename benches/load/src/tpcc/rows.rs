//! The JSON documents that the transactions on Krita read and write. Their fields are those of [`super::input`].
//!
//! A row that is rewritten rejects unknown fields, which it would lose. No text needs escapes, so all are borrowed.

use serde::{Deserialize, Serialize};

/// A warehouse or a district.
#[derive(Deserialize)]
pub(super) struct Site<'a> {
    pub(super) name: &'a str,
    pub(super) tax: i64,
}

#[derive(Deserialize)]
pub(super) struct Item {
    pub(super) price: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Stock<'a> {
    pub(super) w: i64,
    pub(super) i: i64,
    pub(super) quantity: i64,
    pub(super) ytd: i64,
    pub(super) orders: i64,
    pub(super) remote_orders: i64,
    pub(super) infos: &'a str,
    pub(super) data: &'a str,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Customer<'a> {
    pub(super) w: i64,
    pub(super) d: i64,
    pub(super) c: i64,
    pub(super) first: &'a str,
    pub(super) middle: &'a str,
    pub(super) last: &'a str,
    pub(super) address: &'a str,
    pub(super) phone: &'a str,
    pub(super) since: u64,
    pub(super) credit: &'a str,
    pub(super) credit_limit: i64,
    pub(super) discount: i64,
    pub(super) balance: i64,
    pub(super) ytd: i64,
    pub(super) payments: i64,
    pub(super) deliveries: i64,
    pub(super) data: &'a str,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Order<'a> {
    pub(super) w: i64,
    pub(super) d: i64,
    pub(super) o: i64,
    pub(super) c: i64,
    pub(super) entered: u64,
    pub(super) line_count: usize,
    pub(super) all_local: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) carrier: Option<i64>,
    #[serde(borrow)]
    pub(super) lines: Vec<OrderLine<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OrderLine<'a> {
    pub(super) n: usize,
    pub(super) i: i64,
    pub(super) supplier: i64,
    pub(super) quantity: i64,
    pub(super) amount: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) delivered: Option<u64>,
    pub(super) info: &'a str,
}

#[derive(Serialize)]
pub(super) struct NewOrder {
    pub(super) w: i64,
    pub(super) d: i64,
    pub(super) o: i64,
}

#[derive(Serialize)]
pub(super) struct History<'a> {
    pub(super) w: i64,
    pub(super) d: i64,
    pub(super) c: i64,
    pub(super) n: i64,
    pub(super) paid_w: i64,
    pub(super) paid_d: i64,
    pub(super) paid: u64,
    pub(super) amount: i64,
    pub(super) data: &'a str,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_value};

    use super::*;
    use crate::tpcc::input::population;
    use crate::tpcc::{Scale, Table};

    #[test]
    fn rewritten_rows_keep_all_loaded_fields() {
        for (table, rows) in population(Scale { warehouses: 1, percent: 1 }) {
            let text = rows[0].to_string();
            let rewritten = match table {
                Table::Stock => from_str::<Stock<'_>>(&text).and_then(to_value),
                Table::Customer => from_str::<Customer<'_>>(&text).and_then(to_value),
                Table::Orders => from_str::<Order<'_>>(&text).and_then(to_value),
                _ => continue,
            };
            assert_eq!(rewritten.unwrap(), rows[0]);
        }
    }
}
