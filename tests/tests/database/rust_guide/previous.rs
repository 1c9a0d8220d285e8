//! The Rust examples of the previous release's manual that differ from the current ones, as they were released.

use std::time::Duration;

use kritaclient::blocking::Client;
use kritaclient::{Error, Result};

fn bill_once(client: &Client) -> Result<bool> {
    let lock = client.lock("billing", Duration::from_secs(5))?;
    let billed = client.transact_fenced(lock.fence(), |t| {
        t.add("bills", 1);
        Ok(())
    });
    match billed {
        Err(Error::LockLost { .. }) => Ok(false),
        billed => billed.map(|()| true),
    }
}

pub(super) fn run(client: &Client) {
    assert_eq!(bill_once(client), Ok(true));
}
