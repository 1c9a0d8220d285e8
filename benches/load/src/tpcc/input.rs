//! Generates the initial rows (clause 4.3) and the terminals' requests (clauses 2.4 to 2.8), alike for every database.
//!
//! A row is a JSON object. Its fields `w`, `d`, `c`, `o` and `i` number the warehouse, district, customer, order and
//! item, from 1. Money is in cents, taxes and discounts in basis points, and times in seconds since 1970.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{DISTRICTS, Scale, Table, now};
use crate::shop::order::hash;

/// What each customer has paid before the first transaction.
pub(super) const FIRST_PAYMENT: i64 = 1_000;

/// NURand's constant for the load, and for the run. Clause 2.1.6.1 restricts their difference.
const LOAD_CONSTANT: i64 = 157;
const RUN_CONSTANT: i64 = 223;

/// A transaction for the terminal's home warehouse.
pub(crate) enum Request {
    /// The lines are sorted by item, which is a safe order for locks.
    NewOrder {
        district: i64,
        customer: i64,
        lines: Vec<Line>,
    },
    Payment {
        district: i64,
        customer: Customer,
        amount: i64,
    },
    OrderStatus {
        customer: Customer,
    },
    Delivery {
        carrier: i64,
    },
    StockLevel {
        district: i64,
        threshold: i64,
    },
}

pub(crate) struct Line {
    pub(crate) item: i64,
    pub(crate) supplier: i64,
    pub(crate) quantity: i64,
}

pub(crate) struct Customer {
    pub(crate) warehouse: i64,
    pub(crate) district: i64,
    pub(crate) number: i64,
    /// Replaces the number: selects the middle one, by first name, of the customers with this last name.
    pub(crate) last_name: Option<String>,
}

pub(super) struct Generator {
    scale: Scale,
    position: u64,
}

/// Returns the initial rows, in batches of one table each.
pub(super) fn population(scale: Scale) -> impl Iterator<Item = (Table, Vec<Value>)> {
    let parts = (1..=scale.warehouses).flat_map(|w| (1..=DISTRICTS).map(move |d| (w, d)));
    let mut generator = Generator::new(scale, 0);
    parts.flat_map(move |(w, d)| generator.district(w, d))
}

impl Generator {
    pub(super) fn new(scale: Scale, stream: u64) -> Self {
        Self { scale, position: stream << 40 }
    }

    /// Draws from the mix of clause 5.2.3.
    pub(super) fn request(&mut self, home: i64, home_district: i64) -> Request {
        let district = self.uniform(1, DISTRICTS);
        match self.uniform(1, 100) {
            1..=45 => {
                Request::NewOrder { district, customer: self.customer_number(), lines: self.lines(home) }
            }
            46..=88 => {
                let warehouse = self.warehouse(home, 15);
                let of_customer = if warehouse == home { district } else { self.uniform(1, DISTRICTS) };
                let customer = self.customer(warehouse, of_customer);
                Request::Payment { district, customer, amount: self.uniform(100, 500_000) }
            }
            89..=92 => Request::OrderStatus { customer: self.customer(home, district) },
            93..=96 => Request::Delivery { carrier: self.uniform(1, 10) },
            _ => Request::StockLevel { district: home_district, threshold: self.uniform(10, 20) },
        }
    }

    fn lines(&mut self, home: i64) -> Vec<Line> {
        let count = self.uniform(5, 15) as usize;
        let mut lines = BTreeMap::new();
        while lines.len() < count {
            let item = self.nurand(8_191, RUN_CONSTANT, 1, self.scale.items());
            lines.insert(
                item,
                Line { item, supplier: self.warehouse(home, 1), quantity: self.uniform(1, 10) },
            );
        }
        let mut lines: Vec<Line> = lines.into_values().collect();
        if self.chance(1) {
            lines[count - 1].item = self.scale.items() + 1;
        }
        lines
    }

    fn warehouse(&mut self, home: i64, remote_percent: i64) -> i64 {
        let count = self.scale.warehouses;
        match count > 1 && self.chance(remote_percent) {
            true => (home + self.uniform(0, count - 2)) % count + 1,
            false => home,
        }
    }

    fn customer(&mut self, warehouse: i64, district: i64) -> Customer {
        let name = self.nurand(255, RUN_CONSTANT, 0, self.scale.last_names() - 1);
        let last_name = self.chance(60).then(|| last_name(name));
        Customer { warehouse, district, number: self.customer_number(), last_name }
    }

    fn customer_number(&mut self) -> i64 {
        self.nurand(1_023, RUN_CONSTANT, 1, self.scale.customers())
    }

    /// Returns a district's rows, with a tenth of its warehouse's stock.
    fn district(&mut self, w: i64, d: i64) -> BTreeMap<Table, Vec<Value>> {
        let mut tables = BTreeMap::<Table, Vec<Value>>::new();
        let mut add = |table: Table, row: Value| tables.entry(table).or_default().push(row);
        let customers = self.scale.customers();
        if d == 1 {
            add(Table::Warehouse, self.site(json!({ "w": w })));
            add(Table::WarehouseYtd, json!({ "w": w, "value": DISTRICTS * customers * FIRST_PAYMENT }));
        }
        add(Table::District, self.site(json!({ "w": w, "d": d })));
        add(Table::DistrictYtd, json!({ "w": w, "d": d, "value": customers * FIRST_PAYMENT }));
        add(Table::NextOrder, json!({ "w": w, "d": d, "value": customers + 1 }));
        let share = self.scale.items() / DISTRICTS;
        for i in (d - 1) * share + 1..=d * share {
            if w == 1 {
                let item = json!({ "i": i, "image": self.uniform(1, 10_000), "name": self.text(14, 24),
                    "price": self.uniform(100, 10_000), "data": self.brand() });
                add(Table::Item, item);
            }
            let stock = json!({ "w": w, "i": i, "quantity": self.uniform(10, 100), "ytd": 0, "orders": 0,
                "remote_orders": 0, "infos": self.text(240, 240), "data": self.brand() });
            add(Table::Stock, stock);
        }
        let mut remaining: Vec<i64> = (1..=customers).collect();
        for number in 1..=customers {
            add(Table::Customer, self.customer_row(w, d, number));
            let history = json!({ "w": w, "d": d, "c": number, "n": 1, "paid_w": w, "paid_d": d,
                "paid": now(), "amount": FIRST_PAYMENT, "data": self.text(12, 24) });
            add(Table::History, history);
            let buyer = remaining.swap_remove(self.uniform(0, customers - number) as usize);
            add(Table::Orders, self.order_row(w, d, number, buyer));
            if number > self.scale.delivered_orders() {
                add(Table::NewOrder, json!({ "w": w, "d": d, "o": number }));
            }
        }
        tables
    }

    fn site(&mut self, mut row: Value) -> Value {
        row["name"] = self.text(6, 10).into();
        row["address"] = self.text(41, 71).into();
        row["tax"] = self.uniform(0, 2_000).into();
        row
    }

    fn customer_row(&mut self, w: i64, d: i64, c: i64) -> Value {
        let names = self.scale.last_names();
        let name = if c <= names { c - 1 } else { self.nurand(255, LOAD_CONSTANT, 0, names - 1) };
        let credit = if self.chance(10) { "BC" } else { "GC" };
        json!({ "w": w, "d": d, "c": c, "first": self.text(8, 16), "middle": "OE", "last": last_name(name),
            "address": self.text(41, 71), "phone": self.text(16, 16), "since": now(), "credit": credit,
            "credit_limit": 5_000_000, "discount": self.uniform(0, 5_000), "balance": -FIRST_PAYMENT,
            "ytd": FIRST_PAYMENT, "payments": 1, "deliveries": 0, "data": self.text(300, 500) })
    }

    fn order_row(&mut self, w: i64, d: i64, o: i64, c: i64) -> Value {
        let is_delivered = o <= self.scale.delivered_orders();
        let mut lines = Vec::new();
        for n in 1..=self.uniform(5, 15) {
            let amount = if is_delivered { 0 } else { self.uniform(1, 999_999) };
            lines.push(
                json!({ "n": n, "i": self.uniform(1, self.scale.items()), "supplier": w, "quantity": 5,
                "amount": amount, "delivered": is_delivered.then(now), "info": self.text(24, 24) }),
            );
        }
        json!({ "w": w, "d": d, "o": o, "c": c, "entered": now(), "line_count": lines.len(), "all_local": true,
            "carrier": is_delivered.then(|| self.uniform(1, 10)), "lines": lines })
    }

    fn brand(&mut self) -> String {
        let mut data = self.text(26, 50);
        if self.chance(10) {
            let start = self.uniform(0, data.len() as i64 - 8) as usize;
            data.replace_range(start..start + 8, "ORIGINAL");
        }
        data
    }

    fn text(&mut self, shortest: i64, longest: i64) -> String {
        (0..self.uniform(shortest, longest)).map(|_| char::from(b'a' + self.uniform(0, 25) as u8)).collect()
    }

    /// The non-uniform distribution of clause 2.1.6.
    fn nurand(&mut self, mask: i64, constant: i64, low: i64, high: i64) -> i64 {
        ((self.uniform(0, mask) | self.uniform(low, high)) + constant) % (high - low + 1) + low
    }

    fn chance(&mut self, percent: i64) -> bool {
        self.uniform(1, 100) <= percent
    }

    /// Both bounds are inclusive.
    fn uniform(&mut self, low: i64, high: i64) -> i64 {
        self.position += 1;
        low + (hash(self.position, 0) >> 1).cast_signed() % (high - low + 1)
    }
}

fn last_name(number: i64) -> String {
    let syllables = ["BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING"];
    [number / 100, number / 10 % 10, number % 10].map(|digit| syllables[digit as usize]).concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_names_match_the_examples_of_the_specification() {
        assert_eq!([371, 40].map(last_name), ["PRICALLYOUGHT", "BARPRESBAR"]);
    }

    #[test]
    fn requests_have_the_specified_shares() {
        let mut generator = Generator::new(Scale { warehouses: 3, percent: 100 }, 1);
        let mut counts = [0_usize; 9];
        for _ in 0..50_000 {
            match generator.request(3, 1) {
                Request::NewOrder { lines, .. } => {
                    counts[0] += 1;
                    counts[1] += lines.iter().filter(|line| line.item > 100_000).count();
                    counts[2] += lines.iter().filter(|line| matches!(line.supplier, 1 | 2)).count();
                }
                Request::Payment { customer, .. } => {
                    counts[3] += 1;
                    counts[4] += usize::from(matches!(customer.warehouse, 1 | 2));
                    counts[5] += usize::from(customer.last_name.is_some());
                }
                Request::OrderStatus { .. } => counts[6] += 1,
                Request::Delivery { .. } => counts[7] += 1,
                Request::StockLevel { .. } => counts[8] += 1,
            }
        }
        let expected = [22_500_usize, 225, 2_250, 21_500, 3_225, 12_900, 2_000, 2_000, 2_000];
        for (count, expected) in counts.into_iter().zip(expected) {
            assert!(count.abs_diff(expected) < 4 * expected.isqrt(), "{counts:?}");
        }
    }
}
