//! The five transactions on Krita. A warehouse is a hash tag, a row is a JSON document, and a counter is a bare
//! integer. Only fields that never change are read without validation, so the transactions stay serializable.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use kritaclient::TransactionStep::{GetForUpdate, GetUnvalidated};
use kritaclient::{
    Bytes, Client, Error, Field, Filter, IndexDefinition, Query, ScanOptions, StepResult, Transaction,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::input::{Customer, Line, Request};
use super::rows::{self, History, Item, NewOrder, Order, OrderLine, Site, Stock};
use super::{DISTRICTS, Database, Reply, Scale, Table, integer, now};
use crate::shop::Result;
use crate::shop::krita::path;

const INDEXES: [(Table, [&str; 4]); 2] =
    [(Table::Customer, ["w", "d", "last", "first"]), (Table::Orders, ["w", "d", "c", "o"])];

const INDEX_BUILD_TIME_MAX: Duration = Duration::from_secs(3_600);

/// Buffers of these sizes hold most keys and rows without growing.
const KEY_BYTES: usize = 64;
const ROW_BYTES: usize = 1_024;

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
            let mut row: Value = parse(Some(&item.value))?;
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
        let stock_keys: Vec<Bytes> =
            wanted.iter().map(|it| self.key(Table::Stock, &[it.supplier, it.item])).collect();
        steps.extend(stock_keys.iter().cloned().map(GetForUpdate));
        let found = t.batch(steps).await?;
        let o: i64 = parse_step(&found[0])?;
        let warehouse: Site<'_> = parse_step(&found[1])?;
        let district: Site<'_> = parse_step(&found[2])?;
        let customer: rows::Customer<'_> = parse_step(&found[3])?;
        let factor = (10_000 + warehouse.tax + district.tax) * (10_000 - customer.discount);
        let (items, stocks) = found[4..].split_at(wanted.len());
        if items.iter().any(|item| item.record.is_none()) {
            return Ok(None);
        }
        let mut lines = Vec::with_capacity(wanted.len());
        let mut total = 0;
        for (position, key) in stock_keys.into_iter().enumerate() {
            let Line { item: i, supplier, quantity } = wanted[position];
            let mut stock: Stock<'_> = parse_step(&stocks[position])?;
            let left = stock.quantity - quantity;
            stock.quantity = if left < 10 { left + 91 } else { left };
            stock.ytd += quantity;
            stock.orders += 1;
            stock.remote_orders += i64::from(supplier != w);
            t.put(key, encode(&stock)?);
            let amount = quantity * parse_step::<Item>(&items[position])?.price;
            total += amount;
            let info = stock.infos.get((d as usize - 1) * 24..d as usize * 24);
            let info = info.ok_or("a stock row must have a text for each district")?;
            lines.push(OrderLine { n: position + 1, i, supplier, quantity, amount, delivered: None, info });
        }
        let all_local = wanted.iter().all(|line| line.supplier == w);
        let order =
            Order { w, d, o, c, entered: now(), line_count: lines.len(), all_local, carrier: None, lines };
        t.put(self.key(Table::Orders, &[w, d, o]), encode(&order)?);
        t.put(self.key(Table::NewOrder, &[w, d, o]), encode(&NewOrder { w, d, o })?);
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
        let key = self.key(Table::Customer, &[payer.warehouse, payer.district, c]);
        let steps = vec![
            GetForUpdate(key.clone()),
            GetUnvalidated(self.key(Table::Warehouse, &[w])),
            GetUnvalidated(self.key(Table::District, &[w, d])),
        ];
        let found = t.batch(steps).await?;
        let mut customer: rows::Customer<'_> = parse_step(&found[0])?;
        let warehouse: Site<'_> = parse_step(&found[1])?;
        let district: Site<'_> = parse_step(&found[2])?;
        customer.balance -= amount;
        customer.ytd += amount;
        customer.payments += 1;
        let data;
        if customer.credit == "BC" {
            data = format!("{c} {} {} {d} {w} {amount} {}", payer.district, payer.warehouse, customer.data);
            customer.data = &data[..data.floor_char_boundary(500)];
        }
        t.put(key, encode(&customer)?);
        let names = [warehouse.name, district.name].join("    ");
        let history = History {
            w: payer.warehouse,
            d: payer.district,
            c,
            n: customer.payments,
            paid_w: w,
            paid_d: d,
            paid: now(),
            amount,
            data: &names,
        };
        t.put(self.key(Table::History, &[history.w, history.d, c, history.n]), encode(&history)?);
        t.add(self.key(Table::WarehouseYtd, &[w]), amount);
        t.add(self.key(Table::DistrictYtd, &[w, d]), amount);
        Ok(customer.balance)
    }

    async fn order_status(&self, t: &mut Transaction, customer: &Customer) -> Result<i64> {
        let c = self.find(customer).await?;
        let key = self.key(Table::Customer, &[customer.warehouse, customer.district, c]);
        t.get(key).await?.ok_or("cannot find a customer")?;
        let orders = self.in_district(Table::Orders, customer, Field::new("c").equals(c));
        let last = t.query(orders.order_by(path("o")).reverse().limit(1)).await?;
        let order: Order<'_> = parse(last.first().map(|(_, value)| value))?;
        Ok(order.lines.len() as i64)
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
            let mut order: Order<'_> = parse(Some(&order))?;
            buyers.push(self.key(Table::Customer, &[w, d, order.c]));
            amounts.push(order.lines.iter().map(|line| line.amount).sum::<i64>());
            order.carrier = Some(carrier);
            let delivered = Some(now());
            for line in &mut order.lines {
                line.delivered = delivered;
            }
            t.put(self.key(Table::Orders, &[w, d, *cursor]), encode(&order)?);
            t.delete(self.key(Table::NewOrder, &[w, d, *cursor]));
            *cursor += 1;
        }
        for (customer, amount) in t.get_many_for_update(buyers).await?.iter().zip(&amounts) {
            let mut customer: rows::Customer<'_> = parse(customer.as_ref())?;
            customer.balance += *amount;
            customer.deliveries += 1;
            t.put(self.key(Table::Customer, &[w, customer.d, customer.c]), encode(&customer)?);
        }
        t.put(self.cursors_key(w), serde_json::to_vec(&cursors)?);
        Ok(amounts.len() as i64)
    }

    /// The exception to serializability: clause 2.8.2.3 requires only committed data.
    async fn stock_level(&self, t: &mut Transaction, [w, d]: [i64; 2], threshold: i64) -> Result<i64> {
        let next = t.get_unvalidated(self.key(Table::NextOrder, &[w, d])).await?.unwrap_or_default();
        let next: i64 = serde_json::from_slice(&next)?;
        let orders = (next - 20..next).map(|o| self.key(Table::Orders, &[w, d, o])).collect();
        let mut items = BTreeSet::<i64>::new();
        for order in t.get_many_unvalidated(orders).await? {
            items.extend(parse::<Order<'_>>(order.as_ref())?.lines.iter().map(|line| line.i));
        }
        let stocks = items.into_iter().map(|i| self.key(Table::Stock, &[w, i])).collect();
        let mut scarce = 0;
        for stock in t.get_many_unvalidated(stocks).await? {
            scarce += i64::from(parse::<Stock<'_>>(stock.as_ref())?.quantity < threshold);
        }
        Ok(scarce)
    }

    /// Returns a customer's number. Names never change, so the query is not part of the transaction.
    async fn find(&self, customer: &Customer) -> Result<i64> {
        let Some(name) = &customer.last_name else { return Ok(customer.number) };
        let query = self.in_district(Table::Customer, customer, Field::new("last").equals(name.as_str()));
        let mut results = self.client.query(query.order_by(path("first")).keys_only());
        let mut namesakes = Vec::new();
        while let Some(item) = results.next().await {
            namesakes.push(item?.key);
        }
        let key = namesakes.get(namesakes.len().saturating_sub(1) / 2).ok_or("cannot find a customer")?;
        Ok(str::from_utf8(key)?.rsplit('/').next().unwrap_or_default().parse()?)
    }

    fn in_district(&self, table: Table, customer: &Customer, filter: Filter) -> Query {
        let district =
            Field::new("w").equals(customer.warehouse).and(Field::new("d").equals(customer.district));
        Query::prefix(self.key(table, &[customer.warehouse])).filter(district.and(filter))
    }

    fn pair(&self, table: Table, row: &Value) -> Result<(Bytes, Bytes)> {
        let numbers = table.schema().1.iter().map(|field| integer(row, field)).collect::<Result<Vec<_>>>()?;
        Ok((self.key(table, &numbers), serde_json::to_vec(row.get("value").unwrap_or(row))?.into()))
    }

    /// Returns a row's key, or a prefix if `numbers` is incomplete. The items share a tag, so one request reads many.
    fn key(&self, table: Table, numbers: &[i64]) -> Bytes {
        let mut key = String::with_capacity(KEY_BYTES);
        key.extend([self.prefix.as_str(), table.schema().0, "/"]);
        for (position, number) in numbers.iter().enumerate() {
            let written = match position {
                0 if table == Table::Item => write!(key, "{{items}}/{number}"),
                0 => write!(key, "{{{number}}}"),
                _ => write!(key, "/{number}"),
            };
            written.expect("writing to a string cannot fail");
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

fn parse<'a, T: Deserialize<'a>>(value: Option<&'a Bytes>) -> Result<T> {
    let value = value.ok_or_else(|| format!("cannot find a row of type {}", std::any::type_name::<T>()))?;
    // One check of the whole text costs less than one for each string.
    Ok(serde_json::from_str(str::from_utf8(value)?)?)
}

fn parse_step<'a, T: Deserialize<'a>>(result: &'a StepResult) -> Result<T> {
    parse(result.record.as_ref().map(|record| &record.value))
}

fn encode(row: &impl Serialize) -> Result<Vec<u8>> {
    let mut json = Vec::with_capacity(ROW_BYTES);
    serde_json::to_writer(&mut json, row)?;
    Ok(json)
}
