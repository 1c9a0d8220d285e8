//! A program for what the Rust client gained in release 59a6f54. Do not edit it. It needs an empty cluster.

use std::convert::Infallible;
use std::num::NonZeroU32;
use std::time::Duration;

use kritaclient::blocking::{Client, Transaction};
use kritaclient::{
    AtomicBatch, BatchOperation, Bytes, Condition, Error, ErrorCode, IdempotencyKey, JwtBinding, Once,
    Operation, Options, Patch, Result, ScanOptions, Shutdown, StepResult, TokenOptions, TokenPermissions,
    TransactionStep, WorkOptions, WriteOptions,
};

const MINUTE: Duration = Duration::from_secs(60);

const _: fn(Options, &'static str) -> Result<Options> = Options::token_file;

pub(crate) fn run(options: Options) -> Result<()> {
    let client = Client::connect(options.clone())?.with_timeout(MINUTE);
    [idempotency_keys, unvalidated_reads, batch, worker].into_iter().try_for_each(|part| part(&client))?;
    tokens(&client, options)
}

fn idempotency_keys(client: &Client) -> Result<()> {
    let refund = |t: &mut Transaction| {
        t.add("refunded", 30);
        Ok(30)
    };
    assert!(!client.was_applied("refund-1")?);
    for wanted in [Some(30), None] {
        let found = match client.transact_once("refund-1", refund)? {
            Once::Applied(amount) => Some(amount),
            Once::AlreadyApplied => None,
        };
        assert_eq!(found, wanted);
    }
    assert_eq!(client.get("refunded")?.unwrap().value, "30");
    assert!(client.get("~idempotency/refund-1")?.is_some());

    let key = IdempotencyKey::new("refund-2").prefix("once/").ttl(60 * MINUTE);
    for wanted in [Once::Applied(()), Once::AlreadyApplied] {
        let mut batch = AtomicBatch::default();
        batch.operations.push(BatchOperation::from(Operation::put("refund/2", "paid")));
        assert_eq!(client.commit_once(key.clone(), batch)?, wanted);
    }
    assert!(client.was_applied(key)? && !client.was_applied("refund-2")?);
    Ok(())
}

fn unvalidated_reads(client: &Client) -> Result<()> {
    client.put("rate/tax", "7")?;
    let rate: Option<Bytes> = client.transact(|t| {
        assert_eq!(t.get_many_unvalidated(vec!["rate/none".into()])?, [None]);
        let rate = t.get_unvalidated("rate/tax")?;
        // This write does not make the transaction run again.
        client.put("rate/tax", "8")?;
        t.put("taxed", "yes");
        Ok(rate)
    })?;
    assert_eq!(rate.unwrap(), "7");
    Ok(())
}

fn batch(client: &Client) -> Result<()> {
    client.put("{cafe}/next", "1")?;
    let results: Vec<StepResult> = client.transact(|t| {
        t.batch(vec![
            TransactionStep::Get("{cafe}/none".into()),
            TransactionStep::GetForUpdate("{cafe}/next".into()),
            TransactionStep::GetUnvalidated("{cafe}/next".into()),
            TransactionStep::Patch(Patch::new("{cafe}/tea", r#"{"left":9}"#).create()),
            TransactionStep::Scan(ScanOptions::prefix("{cafe}/").limit(1)),
            TransactionStep::ScanReverse(ScanOptions::prefix("{cafe}/").limit(1)),
        ])
    })?;
    assert!(results[0].record.is_none());
    assert!(results[1..3].iter().all(|result| result.record.as_ref().unwrap().value == "1"));
    assert_eq!([&results[4].items[0].0, &results[5].items[0].0], ["{cafe}/next", "{cafe}/tea"]);
    assert_eq!(client.get("{cafe}/tea")?.unwrap().value, r#"{"left":9}"#);
    Ok(())
}

fn worker(client: &Client) -> Result<()> {
    client.queue("parcels").send_json(&7)?;
    let shutdown = Shutdown::default();
    let options = WorkOptions::default().visibility(MINUTE).wait(MINUTE).shutdown(&shutdown);
    client.work(&["parcels"], options, |_, job| {
        shutdown.begin();
        client.put("parcel-lost", job.is_lost().to_string()).map(drop)
    })?;
    assert_eq!(client.get("parcel-lost")?.unwrap().value, "false");
    Ok(())
}

fn tokens(client: &Client, options: Options) -> Result<()> {
    let mut bound = TokenOptions::from(TokenPermissions { monitor: true, ..TokenPermissions::default() });
    bound.jwt = Some(JwtBinding::new("https://issuer.example", [("sub", "payments")]).manage_tokens(false));
    assert_eq!(client.create_token_with("payments", bound)?, "");

    let mut append_only = TokenOptions::default();
    append_only.create = vec![Bytes::from("journal/")];
    append_only.rate = NonZeroU32::new(1_000);
    append_only.backup = false;
    append_only.permissions.lifetime = Some(MINUTE);
    client.create_token_with("journal", append_only)?;
    let secret: String = client.renew_token("journal", Duration::ZERO, 60 * MINUTE)?;

    let load = move || std::future::ready(Ok::<_, Infallible>(secret.clone()));
    let journal = Client::connect(options.token_callback(load))?.with_timeout(MINUTE);
    let if_absent = WriteOptions { condition: Condition::IfVersion(0), timeout: None };
    journal.put_with("journal/1", "opened", if_absent)?;
    let denied: Error = journal.put("journal/1", "changed").unwrap_err();
    assert_eq!(denied.code(), ErrorCode::PermissionDenied);
    assert!(!denied.is_read_only() && !denied.is_partly_applied() && !denied.is_limit());
    Ok(())
}
