//! A program for what the Rust client gained in release 0ab8f97. Do not edit it. It needs an empty cluster.

use std::time::{Duration, SystemTime};

use kritaclient::blocking::Client;
use kritaclient::{
    Error, IndexDefinition, JobStatus, NewJob, Options, Result, Schedule, Shutdown, TokenPermissions,
    WorkOptions, admin, is_queue_key, parse_path, v1,
};

const MINUTE: Duration = Duration::from_secs(60);

const _: &[admin::SettingRow] = admin::all_settings();

pub(crate) fn run(options: Options) -> Result<()> {
    let client = Client::connect(options)?.with_timeout(MINUTE);
    [unique_per_tag, scheduled_jobs, worker, administration].into_iter().try_for_each(|part| part(&client))
}

fn unique_per_tag(client: &Client) -> Result<()> {
    client.create_index_with(
        "by_name",
        IndexDefinition::new("card/", [parse_path("name")?]).unique_per_tag(),
    )?;
    assert!(client.wait_for_index("by_name", MINUTE)?.is_ready);
    let card = r#"{"name": "work"}"#;
    client.put("card/{ann}/1", card)?;
    client.put("card/{bob}/1", card)?;
    assert!(matches!(client.put("card/{ann}/2", card), Err(Error::UniqueViolation { .. })));
    Ok(())
}

fn scheduled_jobs(client: &Client) -> Result<()> {
    let reminders = client.queue("reminders");
    let id: String = reminders.send(NewJob::json(&7)?.at(SystemTime::now() + 60 * MINUTE))?;
    assert!(reminders.reschedule(&id, Schedule::from(120 * MINUTE))?);
    let status: JobStatus = reminders.get(&id)?.unwrap();
    let state: v1::QueueJobState = status.state;
    assert_eq!((state, status.job.json::<u8>()?), (v1::QueueJobState::Delayed, 7));
    assert!(client.transact(|t| t.cancel_job("reminders", &id))?);
    assert!(reminders.get(&id)?.is_none() && !reminders.cancel(&id)?);
    Ok(())
}

fn worker(client: &Client) -> Result<()> {
    client.queue("invoices").send_json(&7)?;
    let shutdown = Shutdown::default();
    let options = WorkOptions::default().concurrency(2).visibility(MINUTE).wait(MINUTE).shutdown(&shutdown);
    client.work(&["invoices"], options, |_, job| {
        shutdown.begin();
        client.add("invoiced", job.json()?).map(drop)
    })?;
    assert_eq!(client.get("invoiced")?.unwrap().value, "7");
    assert!(!is_queue_key(b"invoiced"));
    Ok(())
}

fn administration(client: &Client) -> Result<()> {
    assert!(client.feature_version()? >= 21_u32);
    let token: String = client.create_backup_token("archiver", TokenPermissions::default())?;
    assert!(!token.is_empty());
    client.revoke_token("archiver")
}
