//! Runs the Rust examples of `docs/develop` on a real node, and checks that the pages show exactly this code.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

mod previous;

use std::time::Duration;

use krita_tests::desk::{blocks, document, fences};
use krita_tests::process::Cluster;
use krita_tests::source::files;
use kritaclient::blocking::Client;
use kritaclient::{
    Add, Aggregation, Bytes, Condition, Error, ErrorCode, Field, Json, Once, Operation, Options, Query,
    Result, ScanOptions, parse_path,
};

async fn connect(node: &str, cluster: &str, ca: &str, token: &str) -> Result<kritaclient::Client> {
    let options = Options::new(cluster, [node]).certificates(ca)?.token(token);
    kritaclient::Client::connect(options).await
}

fn parse(value: Option<Bytes>) -> i64 {
    value.map_or(0, |bytes| String::from_utf8_lossy(&bytes).parse().unwrap_or(0))
}

fn transfer(client: &Client, amount: i64) -> Result<()> {
    client.transact(|t| {
        let (ann, bob) = (parse(t.get("acct/ann")?), parse(t.get("acct/bob")?));
        t.put("acct/ann", (ann - amount).to_string());
        t.put("acct/bob", (bob + amount).to_string());
        Ok(())
    })
}

fn pay(client: &Client, receipt: &'static str, amount: i64) -> Result<bool> {
    let paid = client.transact(|t| {
        t.add_with(Add::new("acct/bob", -amount).at_least(0));
        t.add("acct/shop", amount);
        t.put_if(receipt, "paid", Condition::IfVersion(0));
        Ok(())
    });
    match paid {
        Err(error) if error.code() == ErrorCode::OutOfBounds => Ok(false),
        paid => paid.map(|()| true),
    }
}

fn increment(client: &Client, key: &'static str) -> Result<i64> {
    loop {
        let entry = client.get(key)?;
        let version = entry.as_ref().map_or(0, |entry| entry.version);
        let number = parse(entry.map(|entry| entry.value)) + 1;
        match client.put_with(key, number.to_string(), Condition::IfVersion(version).into()) {
            Err(Error::ConditionFailed { .. }) => {} // Another client wrote first.
            outcome => return outcome.map(|_| number),
        }
    }
}

fn restock(client: &Client) -> Result<i64> {
    for outcome in client.batch(vec![Operation::put("fruit/fig", "3"), Operation::delete("fruit/pear")]) {
        outcome?;
    }
    let items = client.scan(ScanOptions::prefix("fruit/").limit(100));
    items.map(|item| Ok(parse(Some(item?.value)))).sum()
}

fn add_fee(client: &Client) -> Result<u64> {
    let payments = client.typed("pay/", Json::<Payment>::new());
    payments.put("17", &Payment { payer: "ann".to_owned(), cents: 950 })?;
    client.transact(|t| {
        let mut payments = payments.in_transaction(t);
        for mut last in payments.scan_reverse(ScanOptions::default().limit(1))? {
            last.value.cents += 50;
            payments.put(&last.key, &last.value)?;
        }
        Ok(())
    })?;
    Ok(payments.get("17")?.map_or(0, |payment| payment.value.cents))
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Payment {
    payer: String,
    cents: u64,
}

fn largest_payments(client: &Client, payer: &str) -> Result<Vec<Payment>> {
    let cents = parse_path("cents")?;
    client.create_index("by_cents", "pay/", &cents)?;
    client.wait_for_index("by_cents", Duration::from_secs(60))?;
    let filter = Field::new("payer").equals(payer) & Field::new("cents").at_least(100);
    let query = Query::prefix("pay/").filter(filter).order_by(cents).reverse().limit(10);
    client.query(query).map(|item| item?.json()).collect()
}

fn highest_quotes(client: &Client) -> Result<Vec<Bytes>> {
    let total = parse_path("total")?;
    client.create_index("quote_total", "quote/", &total)?;
    client.wait_for_index("quote_total", Duration::from_secs(60))?;
    let query = Query::prefix("quote/").order_by(total).reverse().limit(2);
    client.query(query).map(|item| Ok(item?.key)).collect()
}

fn totals_by_status(client: &Client) -> Result<Vec<String>> {
    let totals = Aggregation::default().group_by(parse_path("status")?).sum(parse_path("total")?);
    let groups = client.aggregate(Query::prefix("deal/"), &totals)?.groups;
    // A group's keys and values are JSON text, so a line is `"open": 30`.
    Ok(groups.iter().map(|group| format!("{}: {}", group.key[0], group.values[0].json)).collect())
}

fn deposit(client: &Client, payment_id: &str, account: &str, amount: i64) -> Result<&'static str> {
    let outcome = client.transact_once(format!("payment/{payment_id}"), |t| {
        t.add(account.to_owned(), amount);
        Ok(())
    })?;
    Ok(match outcome {
        Once::Applied(()) => "paid",
        Once::AlreadyApplied => "repeated",
    })
}

fn follow(client: &Client, mut apply: impl FnMut(&Bytes, Option<&Bytes>) -> bool) -> Result<()> {
    for change in client.watch(kritaclient::WatchOptions::prefix("fruit/").initial())? {
        let change = change?;
        // The value is `None` if the key was deleted or has expired.
        if !apply(&change.key, change.value()?) {
            break;
        }
    }
    Ok(())
}

fn log_in(client: &Client) -> Result<Option<Duration>> {
    client.put_expiring("session/x", "ann", Duration::from_secs(3600))?;
    Ok(client.get_record("session/x")?.and_then(|record| record.expires_in()))
}

fn bill_once(client: &Client) -> Result<bool> {
    let lock = client.lock("billing", Duration::from_secs(5))?;
    let billed = client.transact_fenced(lock.fence(), |t| {
        t.add("bills", 1);
        Ok(())
    });
    match billed {
        Err(Error::LockLost { .. }) => Ok(false),
        billed => billed.and_then(|()| lock.release()),
    }
}

#[test]
fn the_rust_examples_run() {
    let cluster = Cluster::start_automatic(1);
    let client = Client::connect(cluster.client_options()).unwrap();
    transfer(&client, 5).unwrap();
    assert_eq!(client.get("acct/bob").unwrap().unwrap().value, "5");
    assert_eq!([pay(&client, "receipt/1", 4).unwrap(), pay(&client, "receipt/2", 4).unwrap()], [true, false]);
    assert_eq!([increment(&client, "counter").unwrap(), increment(&client, "counter").unwrap()], [1, 2]);
    assert_eq!(restock(&client).unwrap(), 3);
    follow(&client, |key, value| !(key == "fruit/fig" && value.is_some())).unwrap();
    assert!(log_in(&client).unwrap() > Some(Duration::from_secs(3000)));
    assert_eq!((bill_once(&client), client.get("billing")), (Ok(true), Ok(None)));
    client.put_json("pay/16", &Payment { payer: "ann".to_owned(), cents: 1 }).unwrap();
    let snapshot = client.snapshot_of(ScanOptions::prefix("pay/")).unwrap();
    client.patch("pay/16", r#"{"cents": 200}"#).unwrap();
    assert_eq!(add_fee(&client), Ok(1_000));
    let largest = largest_payments(&client, "ann").unwrap();
    assert_eq!(largest.iter().map(|payment| payment.cents).collect::<Vec<_>>(), [1_000, 200]);
    assert_eq!(client.delete_prefix("pay/"), Ok(2));
    assert_eq!(snapshot.count(Query::default().filter(Field::new("cents").equals(1))), Ok(1));

    for (number, (status, total)) in [("open", 10), ("open", 20), ("paid", 5)].into_iter().enumerate() {
        let value = serde_json::json!({"status": status, "total": total});
        client.put_json(format!("quote/{number}"), &value).unwrap();
        client.put_json(format!("deal/{number}"), &value).unwrap();
    }
    assert_eq!(highest_quotes(&client).unwrap(), ["quote/1", "quote/0"]);
    assert_eq!(totals_by_status(&client).unwrap(), [r#""open": 30"#, r#""paid": 5"#]);
    assert_eq!(deposit(&client, "a81f", "acct/cy", 25), Ok("paid"));
    assert_eq!(deposit(&client, "a81f", "acct/cy", 25), Ok("repeated"));
    assert_eq!(client.get("acct/cy").unwrap().unwrap().value, "25");

    previous::run(&client);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (node, ca) = (format!("127.0.0.1:{}", cluster.port(1)), cluster.certificates().display().to_string());
    let entry = runtime.block_on(async {
        connect(&node, cluster.cluster_name(), &ca, cluster.token()).await?.get("counter").await
    });
    assert_eq!(entry.unwrap().unwrap().value, "2");
}

#[test]
fn the_rust_guide_shows_the_tested_code() {
    let first = blocks(&document("docs/develop/rust.md"), &["rust"]).remove(0);
    // The crate's README is compiled as a doctest.
    assert_eq!(first, blocks(&document("clients/rust/README.md"), &["rust,no_run"])[0]);
    let tested = [&first, include_str!("rust_guide.rs"), include_str!("queue_clients.rs")];
    for page in files(&[".md"]).iter().filter(|file| file.path.starts_with("docs/develop/")) {
        for (_, example) in fences(&page.text).filter(|(mark, _)| *mark == "rust") {
            let is_tested = tested.iter().any(|code| code.contains(example));
            assert!(is_tested, "{}: this example is not tested:\n{example}", page.path);
        }
    }
}
