//! The five transactions on Krita. A warehouse is a hash tag, a row is a JSON document, and a counter is a bare
//! integer. Only fields that never change are read without validation, so the transactions stay serializable.

use std::collections::BTreeSet;
use std::time::Duration;

use kritaclient::TransactionStep::{GetForUpdate, GetUnvalidated};
use kritaclient::{
    Bytes, Client, Error, Field, Filter, IndexDefinition, Query, ScanOptions, StepResult, Transaction,
};
use serde_json::{Value, json};

use super::input::{Customer, Line, Request};
use super::{DISTRICTS, Database, Reply, Scale, Table, integer, lines, now};
use crate::shop::Result;
use crate::shop::krita::path;

const INDEXES: [(Table, [&str; 4]); 2] =
    [(Table::Customer, ["w", "d", "last", "first"]), (Table::Orders, ["w", "d", "c", "o"])];

const INDEX_BUILD_TIME_MAX: Duration = Duration::from_secs(3_600);

pub(crate) struct Krita {
    client: Client,
    /// Starts all keys, and the names of the indexes.
    prefix: String,
    scale: Scale,
}

impl Database for Krita {
    type Session = ();

    async fn load(&self, batches: impl Iterator<Item = (Table, Vec<Value>)>) -> Result<()> {
        for (table, rows) in batches {
            for chunk in rows.chunks(1_000) {
                let pairs = chunk.iter().map(|row| self.pair(table, row)).collect::<Result<Vec<_>>>()?;
                self.client.put_many(pairs).await.into_iter().try_for_each(|it| it.map(drop))?;
            }
        }
        let oldest = [self.scale.delivered_orders() + 1; DISTRICTS as usize];
        for w in 1..=self.scale.warehouses {
            self.client.put(self.cursors_key(w), serde_json::to_vec(&oldest)?).await?;
        }
        for (table, fields) in INDEXES {
            let definition = IndexDefinition::new(self.key(table, &[]), fields.map(path));
            self.client.create_index_with(&self.index_name(table), definition).await?;
            self.client.wait_for_index(&self.index_name(table), INDEX_BUILD_TIME_MAX).await?;
        }
        Ok(())
    }

    async fn connect(&self) -> Result<()> {
        Ok(())
    }

    async fn execute(&self, _: &(), home: i64, request: &Request) -> Result<Reply> {
        let mut attempts = 0;
        let committed = self.client.transact(async |transaction| {
            attempts += 1;
            match self.attempt(transaction, home, request).await {
                Ok(value) => Ok(Ok(value)),
                // The client must see its own errors to retry. Any other means corrupt data, and ends the run.
                Err(error) => match error.downcast::<Error>() {
                    Ok(error) => Err(*error),
                    Err(corruption) => Ok(Err(corruption)),
                },
            }
        });
        let value: Result<Option<i64>> = Box::pin(committed).await?;
        Ok(Reply { value: value?, attempts })
    }

    async fn dump(&self, table: Table, mut visit: impl FnMut(&Value) -> Result<()>) -> Result<()> {
        let prefix = self.key(table, &[]);
        let mut scan = self.client.scan(ScanOptions::prefix(prefix.clone()));
        while let Some(item) = scan.next().await {
            let item = item?;
            let mut row = parse(Some(&item.value))?;
            if row.is_number() {
                row = json!({ "value": row });
                let parts = str::from_utf8(&item.key[prefix.len()..])?.split('/');
                for (field, part) in table.schema().1.iter().zip(parts) {
                    row[*field] = part.trim_matches(['{', '}']).parse::<i64>()?.into();
                }
            }
            visit(&row)?;
        }
        Ok(())
    }
}

impl Krita {
    pub(crate) fn new(client: Client, prefix: String, scale: Scale) -> Self {
        Self { client, prefix, scale }
    }

    /// Deletes the indexes and the data.
    pub(crate) async fn remove(&self) -> Result<()> {
        for (table, _) in INDEXES {
            self.client.drop_index(&self.index_name(table)).await?;
        }
        self.client.delete_prefix(self.prefix.clone()).await?;
        Ok(())
    }

    async fn attempt(&self, t: &mut Transaction, w: i64, request: &Request) -> Result<Option<i64>> {
        match request {
            Request::NewOrder { district, customer, lines } => {
                self.new_order(t, [w, *district, *customer], lines).await
            }
            Request::Payment { district, customer, amount } => {
                self.payment(t, [w, *district], customer, *amount).await.map(Some)
            }
            Request::OrderStatus { customer } => self.order_status(t, customer).await.map(Some),
            Request::Delivery { carrier } => self.delivery(t, w, *carrier).await.map(Some),
            Request::StockLevel { district, threshold } => {
                self.stock_level(t, [w, *district], *threshold).await.map(Some)
            }
        }
    }

    async fn new_order(
        &self,
        t: &mut Transaction,
        [w, d, c]: [i64; 3],
        wanted: &[Line],
    ) -> Result<Option<i64>> {
        let mut steps = vec![
            GetForUpdate(self.key(Table::NextOrder, &[w, d])),
            GetUnvalidated(self.key(Table::Warehouse, &[w])),
            GetUnvalidated(self.key(Table::District, &[w, d])),
            GetUnvalidated(self.key(Table::Customer, &[w, d, c])),
        ];
        steps.extend(wanted.iter().map(|it| GetUnvalidated(self.key(Table::Item, &[it.item]))));
        steps.extend(wanted.iter().map(|it| GetForUpdate(self.key(Table::Stock, &[it.supplier, it.item]))));
        let mut rows = parse_steps(&t.batch(steps).await?)?;
        let o = rows[0].as_i64().ok_or("cannot find the next order number")?;
        let factor = (10_000 + integer(&rows[1], "tax")? + integer(&rows[2], "tax")?)
            * (10_000 - integer(&rows[3], "discount")?);
        let (items, stocks) = rows[4..].split_at_mut(wanted.len());
        if items.iter().any(Value::is_null) {
            return Ok(None);
        }
        let mut lines: Vec<Value> = Vec::new();
        let mut total = 0;
        for ((line, item), stock) in wanted.iter().zip(items).zip(stocks) {
            let left = integer(stock, "quantity")? - line.quantity;
            stock["quantity"] = Value::from(if left < 10 { left + 91 } else { left });
            increase(stock, "ytd", line.quantity)?;
            increase(stock, "orders", 1)?;
            increase(stock, "remote_orders", (line.supplier != w).into())?;
            self.put(t, Table::Stock, stock)?;
            let amount = line.quantity * integer(item, "price")?;
            total += amount;
            let info = text(stock, "infos")?.get((d as usize - 1) * 24..d as usize * 24);
            let n = lines.len() + 1;
            lines.push(json!({ "n": n, "i": line.item, "supplier": line.supplier, "quantity": line.quantity,
                "amount": amount, "info": info }));
        }
        let order = json!({ "w": w, "d": d, "o": o, "c": c, "entered": now(), "line_count": lines.len(),
            "all_local": wanted.iter().all(|line| line.supplier == w), "lines": lines });
        self.put(t, Table::Orders, &order)?;
        self.put(t, Table::NewOrder, &json!({ "w": w, "d": d, "o": o }))?;
        t.put(self.key(Table::NextOrder, &[w, d]), (o + 1).to_string());
        Ok(Some(total * factor / 100_000_000))
    }

    async fn payment(
        &self,
        t: &mut Transaction,
        [w, d]: [i64; 2],
        payer: &Customer,
        amount: i64,
    ) -> Result<i64> {
        let c = self.find(payer).await?;
        let steps = vec![
            GetForUpdate(self.key(Table::Customer, &[payer.warehouse, payer.district, c])),
            GetUnvalidated(self.key(Table::Warehouse, &[w])),
            GetUnvalidated(self.key(Table::District, &[w, d])),
        ];
        let mut rows = parse_steps(&t.batch(steps).await?)?;
        let names = format!("{}    {}", text(&rows[1], "name")?, text(&rows[2], "name")?);
        let customer = &mut rows[0];
        increase(customer, "balance", -amount)?;
        increase(customer, "ytd", amount)?;
        increase(customer, "payments", 1)?;
        if customer["credit"] == "BC" {
            let old = text(customer, "data")?;
            let data = format!("{c} {} {} {d} {w} {amount} {old}", payer.district, payer.warehouse);
            customer["data"] = format!("{data:.500}").into();
        }
        self.put(t, Table::Customer, customer)?;
        let history = json!({ "w": payer.warehouse, "d": payer.district, "c": c, "n": customer["payments"],
            "paid_w": w, "paid_d": d, "paid": now(), "amount": amount, "data": names });
        self.put(t, Table::History, &history)?;
        t.add(self.key(Table::WarehouseYtd, &[w]), amount);
        t.add(self.key(Table::DistrictYtd, &[w, d]), amount);
        integer(customer, "balance")
    }

    async fn order_status(&self, t: &mut Transaction, customer: &Customer) -> Result<i64> {
        let c = self.find(customer).await?;
        let key = self.key(Table::Customer, &[customer.warehouse, customer.district, c]);
        t.get(key).await?.ok_or("cannot find a customer")?;
        let orders = self.in_district(Table::Orders, customer, Field::new("c").equals(c));
        let last = t.query(orders.order_by(path("o")).reverse().limit(1)).await?;
        let order = parse(last.first().map(|(_, value)| value))?;
        Ok(lines(&order).count() as i64)
    }

    async fn delivery(&self, t: &mut Transaction, w: i64, carrier: i64) -> Result<i64> {
        let cursors = t.get_for_update(self.cursors_key(w)).await?.unwrap_or_default();
        let mut cursors: Vec<i64> = serde_json::from_slice(&cursors)?;
        let keys = (1..).zip(&cursors).map(|(d, o)| self.key(Table::Orders, &[w, d, *o])).collect();
        let orders = t.get_many(keys).await?;
        let mut buyers = Vec::new();
        let mut amounts = Vec::new();
        for ((d, cursor), order) in (1..).zip(&mut cursors).zip(orders) {
            let Some(order) = order else { continue };
            let mut order = parse(Some(&order))?;
            buyers.push(self.key(Table::Customer, &[w, d, integer(&order, "c")?]));
            amounts.push(lines(&order).map(|line| integer(line, "amount")).sum::<Result<i64>>()?);
            order["carrier"] = carrier.into();
            for line in order["lines"].as_array_mut().into_iter().flatten() {
                line["delivered"] = now().into();
            }
            self.put(t, Table::Orders, &order)?;
            t.delete(self.key(Table::NewOrder, &[w, d, *cursor]));
            *cursor += 1;
        }
        for (customer, amount) in t.get_many_for_update(buyers).await?.iter().zip(&amounts) {
            let mut customer = parse(customer.as_ref())?;
            increase(&mut customer, "balance", *amount)?;
            increase(&mut customer, "deliveries", 1)?;
            self.put(t, Table::Customer, &customer)?;
        }
        t.put(self.cursors_key(w), serde_json::to_vec(&cursors)?);
        Ok(amounts.len() as i64)
    }

    /// The exception to serializability: clause 2.8.2.3 requires only committed data.
    async fn stock_level(&self, t: &mut Transaction, [w, d]: [i64; 2], threshold: i64) -> Result<i64> {
        let next = t.get_unvalidated(self.key(Table::NextOrder, &[w, d])).await?.unwrap_or_default();
        let next: i64 = serde_json::from_slice(&next)?;
        let orders = (next - 20..next).map(|o| self.key(Table::Orders, &[w, d, o])).collect();
        let mut stocks = BTreeSet::new();
        for order in t.get_many_unvalidated(orders).await? {
            for line in lines(&parse(order.as_ref())?) {
                stocks.insert(self.key(Table::Stock, &[w, integer(line, "i")?]));
            }
        }
        let mut scarce = 0;
        for stock in t.get_many_unvalidated(stocks.into_iter().collect()).await? {
            scarce += i64::from(integer(&parse(stock.as_ref())?, "quantity")? < threshold);
        }
        Ok(scarce)
    }

    /// Returns a customer's number. Names never change, so the query is not part of the transaction.
    async fn find(&self, customer: &Customer) -> Result<i64> {
        let Some(name) = &customer.last_name else { return Ok(customer.number) };
        let query = self.in_district(Table::Customer, customer, Field::new("last").equals(name.as_str()));
        let mut results = self.client.query(query.order_by(path("first")));
        let mut namesakes = Vec::new();
        while let Some(item) = results.next().await {
            namesakes.push(item?.value);
        }
        integer(&parse(namesakes.get(namesakes.len().saturating_sub(1) / 2))?, "c")
    }

    fn in_district(&self, table: Table, customer: &Customer, filter: Filter) -> Query {
        let district =
            Field::new("w").equals(customer.warehouse).and(Field::new("d").equals(customer.district));
        Query::prefix(self.key(table, &[customer.warehouse])).filter(district.and(filter))
    }

    fn put(&self, t: &mut Transaction, table: Table, row: &Value) -> Result<()> {
        self.pair(table, row).map(|(key, value)| t.put(key, value))
    }

    fn pair(&self, table: Table, row: &Value) -> Result<(Bytes, Bytes)> {
        let numbers = table.schema().1.iter().map(|field| integer(row, field)).collect::<Result<Vec<_>>>()?;
        Ok((self.key(table, &numbers), serde_json::to_vec(row.get("value").unwrap_or(row))?.into()))
    }

    /// Returns a row's key, or a prefix if `numbers` is incomplete. The items share a tag, so one request reads many.
    fn key(&self, table: Table, numbers: &[i64]) -> Bytes {
        let mut key = format!("{}{}/", self.prefix, table.schema().0);
        for (position, number) in numbers.iter().enumerate() {
            key.push_str(&match position {
                0 if table == Table::Item => format!("{{items}}/{number}"),
                0 => format!("{{{number}}}"),
                _ => format!("/{number}"),
            });
        }
        key.into()
    }

    /// Holds the oldest undelivered order of each district. A warehouse's deliveries queue for this key.
    fn cursors_key(&self, w: i64) -> String {
        format!("{}cursors/{{{w}}}", self.prefix)
    }

    fn index_name(&self, table: Table) -> String {
        format!("{}{}", self.prefix, table.schema().0).replace('/', "_")
    }
}

/// A missing key becomes null.
fn parse(value: Option<&Bytes>) -> Result<Value> {
    Ok(value.map(|bytes| serde_json::from_slice::<Value>(bytes)).transpose()?.unwrap_or_default())
}

fn parse_steps(results: &[StepResult]) -> Result<Vec<Value>> {
    results.iter().map(|result| parse(result.record.as_ref().map(|record| &record.value))).collect()
}

fn text<'a>(row: &'a Value, field: &str) -> Result<&'a str> {
    row[field].as_str().ok_or_else(|| format!("{field} must be a string in {row}").into())
}

fn increase(row: &mut Value, field: &str, amount: i64) -> Result<()> {
    row[field] = (integer(row, field)? + amount).into();
    Ok(())
}
