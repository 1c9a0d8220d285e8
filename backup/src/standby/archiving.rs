//! The archiver's part in a pair of sites. It pauses while its cluster is a standby, so both sites can run one all the
//! time, and it demotes a cluster that has been replaced.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kritaclient::Error;
use kritaclient::blocking::Client;

use super::driver::Setup;
use super::machine::demotion::Guard;
use super::{Lifetime, POLL_INTERVAL, is_standby, promoted_from};
use crate::steps::read_state;
use crate::{BackupError, Folder};

/// How often the location is checked for a marker.
const GUARD_INTERVAL: Duration = Duration::from_secs(2);
/// A check that keeps failing is reported once in this many attempts.
const FAILURES_PER_WARNING: u32 = 30;

/// Runs `archive` once the cluster is not a standby. A service runs it again after each time as a standby.
pub(crate) fn while_not_standby(
    client: &Client,
    location: &Folder,
    lifetime: Lifetime,
    mut archive: impl FnMut() -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let _guard = start_guard(client.clone(), location.clone());
    let check = || Ok::<_, Error>(is_standby(&read_state(client)?));
    loop {
        if check()? {
            location.observer().note("this cluster is a standby, so archiving starts once it is promoted");
            while let waiting @ (Ok(true) | Err(Error::Unavailable(_))) = check() {
                if waiting.is_err() {
                    client.check_cluster()?;
                }
                thread::sleep(4 * POLL_INTERVAL);
            }
        }
        if lifetime == Lifetime::OneRole {
            return archive();
        }
        let period = promoted_from(client)?;
        let ended = archive();
        // A suspended archiver may have missed the whole time as a standby.
        if !matches!(check(), Ok(true)) && !promoted_from(client).is_ok_and(|now| now != period) {
            return ended;
        }
    }
}

/// The guard has its own thread, because changes are archived even while shard 0 is unavailable. It ends once the
/// result is dropped.
fn start_guard(client: Client, location: Folder) -> Sender<()> {
    let (running, ended) = mpsc::channel();
    thread::spawn(move || {
        let mut failures = 0;
        loop {
            // The archiver itself reports an unreachable cluster.
            if let Ok(cluster_id) = client.cluster_id().map(hex::encode) {
                let checked = Setup::new(&client, Some(&location)).run(Guard::Look { cluster_id });
                failures = if checked.is_ok() { 0 } else { failures % FAILURES_PER_WARNING + 1 };
                // One failure is normal while a node starts.
                if let (Err(failure), 2) = (checked, failures) {
                    let warning =
                        format!("cannot demote this cluster if a standby has replaced it: {failure}");
                    location.observer().warn(&warning);
                }
            }
            if ended.recv_timeout(GUARD_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
    running
}
