//! Basic use of the async client: put, get, compare-and-swap, a batch and a scan.
//!
//! Connection settings come from `KRITA_*` variables, or from the directory where `init` or the demo was run.

use kritaclient::{Client, Condition, Error, Operation, Options, Result};

#[tokio::main]
async fn main() -> Result<()> {
    front_page(Options::find()?).await
}

/// Runs the example against any cluster.
pub(crate) async fn front_page(options: Options) -> Result<()> {
    let client = Client::connect(options).await?;

    let written = client.put("testkey", "testvalue").await?;
    let entry = client.get("testkey").await?.expect("it was just put");
    assert_eq!((&entry.value[..], entry.version), (&b"testvalue"[..], written.version));

    // Compare-and-swap: succeeds only if the key has not changed since it was read.
    let unchanged = Condition::IfVersion(entry.version);
    client.put_with("testkey", "another", unchanged.clone().into()).await?;
    match client.put_with("testkey", "too late", unchanged.into()).await {
        Err(Error::ConditionFailed { current_version, .. }) => assert!(current_version > entry.version),
        Err(error @ Error::UnknownOutcome(_)) => {
            assert_eq!(client.resolve(&error).await?, None, "the condition cannot hold");
        }
        other => panic!("the condition cannot hold: {other:?}"),
    }

    // A plain batch is not atomic: each operation has its own result. Use a transaction for atomicity.
    for outcome in client.batch(vec![Operation::put("test1", "1"), Operation::put("test2", "2")]).await {
        outcome?;
    }

    let mut keys = client.list_keys("test");
    while let Some(key) = keys.next().await {
        println!("{}", String::from_utf8_lossy(&key?.key));
    }
    Ok(())
}
