//! Checks the twelve consistency conditions of clause 3.3.2, and compares the rows with what the terminals were told.
//!
//! Most conditions equate two sums. Each row adds to one side, so the rows can arrive in any order.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::input::FIRST_PAYMENT;
use super::{DISTRICTS, Result, Scale, Table, integer, lines};

/// The effects of the transactions since the load.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Totals {
    pub(super) orders: i64,
    /// Replaces condition 11, which holds only until the first delivery.
    pub(super) delivered: i64,
    pub(super) paid: i64,
    pub(super) units_sold: i64,
}

#[derive(Default)]
pub(super) struct Audit {
    /// Left side minus right side, by condition, and by warehouse, district, and customer or order.
    differences: BTreeMap<(u8, [i64; 3]), i64>,
    districts: BTreeMap<[i64; 3], District>,
    /// Includes the loaded rows.
    totals: Totals,
}

#[derive(Default)]
struct District {
    next_order: i64,
    last_order: i64,
    new_orders: BTreeSet<i64>,
}

impl Audit {
    pub(super) fn add(&mut self, table: Table, row: &Value) -> Result<()> {
        let field = |name: &str| integer(row, name);
        let [w, d, c, o] = ["w", "d", "c", "o"].map(|name| row[name].as_i64().unwrap_or(0));
        let mut add = |condition: u8, scope: [i64; 3], amount: i64| {
            *self.differences.entry((condition, scope)).or_default() += amount;
        };
        let district = self.districts.entry([w, d, 0]);
        match table {
            Table::Warehouse | Table::District | Table::Item => {}
            Table::Stock => self.totals.units_sold += field("ytd")?,
            Table::NextOrder => district.or_default().next_order = field("value")?,
            Table::WarehouseYtd => {
                add(1, [w, 0, 0], field("value")?);
                add(8, [w, 0, 0], field("value")?);
            }
            Table::DistrictYtd => {
                add(1, [w, 0, 0], -field("value")?);
                add(9, [w, d, 0], field("value")?);
            }
            Table::Customer => {
                add(10, [w, d, c], field("balance")?);
                add(12, [w, d, c], field("balance")? + field("ytd")?);
            }
            Table::History => {
                let amount = field("amount")?;
                add(8, [field("paid_w")?, 0, 0], -amount);
                add(9, [field("paid_w")?, field("paid_d")?, 0], -amount);
                add(10, [w, d, c], amount);
                self.totals.paid += amount;
            }
            Table::NewOrder => {
                add(5, [w, d, o], -1);
                district.or_default().new_orders.insert(o);
            }
            Table::Orders => {
                let is_new = row["carrier"].is_null();
                let missing_lines = field("line_count")? - lines(row).count() as i64;
                add(4, [w, d, 0], missing_lines);
                add(5, [w, d, o], is_new.into());
                add(6, [w, d, o], missing_lines);
                for line in lines(row) {
                    add(7, [w, d, o], (line["delivered"].is_null() != is_new).into());
                    if !line["delivered"].is_null() {
                        add(10, [w, d, c], -integer(line, "amount")?);
                        add(12, [w, d, c], -integer(line, "amount")?);
                    }
                }
                let district = district.or_default();
                district.last_order = district.last_order.max(o);
                self.totals.orders += 1;
                self.totals.delivered += i64::from(!is_new);
            }
        }
        Ok(())
    }

    pub(super) fn verify(&self, scale: Scale, acknowledged: Totals) -> Result<()> {
        if let Some((condition, scope)) = self.violations().pop_first() {
            return Err(format!("consistency condition {condition} is violated at {scope:?}").into());
        }
        let districts = scale.warehouses * DISTRICTS;
        let mut found = self.totals;
        found.orders -= districts * scale.customers();
        found.delivered -= districts * scale.delivered_orders();
        found.paid -= districts * scale.customers() * FIRST_PAYMENT;
        if found != acknowledged {
            return Err(format!("the database holds {found:?}, but acknowledged {acknowledged:?}").into());
        }
        Ok(())
    }

    /// Returns each violated condition, with one example.
    fn violations(&self) -> BTreeMap<u8, [i64; 3]> {
        let unequal = self.differences.iter().filter(|(_, difference)| **difference != 0);
        let mut violations: BTreeMap<_, _> = unequal.map(|(key, _)| *key).collect();
        for (scope, District { next_order, last_order, new_orders }) in &self.districts {
            let newest = new_orders.last().unwrap_or(last_order);
            if *next_order != last_order + 1 || newest != last_order {
                violations.insert(2, *scope);
            }
            if new_orders.first().is_some_and(|oldest| newest - oldest + 1 != new_orders.len() as i64) {
                violations.insert(3, *scope);
            }
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::super::input::population;
    use super::*;

    const SCALE: Scale = Scale { warehouses: 1, percent: 1 };

    /// Audits the initial rows after changing one field in the first row of a table in each district.
    fn audit(planted: Table, pointer: &str, value: &Value) -> Audit {
        let mut audit = Audit::default();
        for (table, mut rows) in population(SCALE) {
            if table == planted {
                rows[0].pointer_mut(pointer).unwrap().clone_from(value);
            }
            rows.iter().try_for_each(|row| audit.add(table, row)).unwrap();
        }
        audit
    }

    #[test]
    fn initial_rows_pass_unless_a_transaction_was_acknowledged() {
        let audit = audit(Table::Item, "/price", &Value::from(1));
        audit.verify(SCALE, Totals::default()).unwrap();
        assert!(audit.verify(SCALE, Totals { delivered: 1, ..Totals::default() }).is_err());
    }

    #[test]
    fn each_planted_inconsistency_violates_its_conditions() {
        for (table, pointer, value, conditions) in [
            (Table::WarehouseYtd, "/value", Some(1), vec![1_u8, 8]),
            (Table::NextOrder, "/value", Some(32), vec![2]),
            (Table::NewOrder, "/o", Some(1), vec![3, 5]),
            (Table::Orders, "/line_count", Some(16), vec![4, 6]),
            (Table::Orders, "/lines/0/delivered", None, vec![7]),
            (Table::History, "/amount", Some(1), vec![8, 9, 10]),
            (Table::Customer, "/ytd", Some(1), vec![12]),
            (Table::Stock, "/ytd", Some(1), vec![]),
        ] {
            let audit = audit(table, pointer, &Value::from(value));
            assert_eq!(audit.violations().into_keys().collect::<Vec<_>>(), conditions, "{pointer}");
            assert!(audit.verify(SCALE, Totals::default()).is_err(), "{pointer}");
        }
    }
}
