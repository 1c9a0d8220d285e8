//! A standby cluster: a read-only copy that follows the archive of a primary, and can replace it.
//!
//! | module | purpose |
//! |---|---|
//! | `machine` | every decision about the roles of the sites, as a pure state machine |
//! | `driver`, `source` | execute it on real clusters and locations |
//! | `switch`, `archiving` | the commands, and the archiver's part |
//! | `record` | the standby record of shard 0, and the right to write that it gives to one command |
//! | `census` | detects that a forced recovery has rolled back a part of the standby |
//! | `batches` | divides the archived changes into transactions |
//! | `writes`, `mirror` | write the keys and the metadata under the record's epoch |
//! | `verify` | `standby verify` and `standby repair` |
//! | `load` | gives the cluster one state of the archive, whatever it had before |
//! | `follower` | applies the archive |
//!
//! A leader admits a write only if its copy of the standby record says *primary*, or if the write is a transaction that
//! names the current epoch. To **fence** its shard, it waits for the new record and commits that epoch, after every
//! write that it admitted earlier. A later leader whose record is older than the fence admits nothing.
//!
//! The follower commits ordinary transactions, so reads need no special case and a promotion has nothing to build. It
//! drops indexes before a round's changes and creates them afterwards, so a unique index never rejects what the primary
//! admitted.

mod archiving;
mod batches;
mod census;
mod driver;
mod follower;
mod load;
mod machine;
mod mirror;
mod record;
mod source;
mod switch;
mod verify;
mod writes;

use std::time::Duration;

pub(crate) use archiving::while_not_standby;
pub use driver::while_waiting;
use krita_proto::restore::Lineage;
pub use krita_proto::v1::ClusterMode;
use krita_proto::v1::MetaSnapshot;
use kritaclient::blocking::Client;
pub(crate) use machine::Lifetime;
pub use machine::lineage::{ConsentCode, OnDivergence};
use record::StandbyRecord;
pub use switch::{
    Promotion, Switch, advice, demote, follow, force_undo_demotion, keep_following, primary_is_running,
    promote, undo_demotion,
};
pub use verify::{DifferingRange, Reference, Verification, repair, verify};

use crate::steps::{cluster_status, read_state};
use crate::{BackupError, Mode, OnTimeout, RestoreOptions};

/// How often a location, or a record that another command changes, is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A standby needs everything that a restore of all keys needs.
const RESTORE: RestoreOptions = RestoreOptions {
    skip_queues: false,
    mode: Mode::IntoEmpty,
    dry_run: false,
    on_timeout: OnTimeout::Retry,
    allow_incomplete: false,
};

/// A cluster's part in a pair of primary and standby.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// Whether it is a primary, demoted or a standby.
    pub mode: ClusterMode,
    /// What it follows, if it is a standby.
    pub source: Option<Followed>,
}

/// How far a standby has followed its primary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Followed {
    /// The path or URL of the archive.
    pub location: String,
    /// The primary's time of the data that the standby has or is loading, in milliseconds since 1970.
    pub as_of_ms: u64,
    /// The age of that data by the standby's clock.
    pub lag_ms: u64,
}

/// Requires the monitor permission, or read permission on all keys.
pub fn status(client: &Client) -> Result<Status, BackupError> {
    let record = StandbyRecord::read(client)?;
    let (as_of_ms, location) = (record.as_of_ms, record.progress.location.clone());
    let lag_ms = cluster_status(client)?.log_time_ms.saturating_sub(as_of_ms);
    Ok(Status {
        mode: record.mode,
        source: record.is_standby().then_some(Followed { location, as_of_ms, lag_ms }),
    })
}

pub(crate) fn is_standby(state: &MetaSnapshot) -> bool {
    state
        .standby
        .as_ref()
        .is_some_and(|it| matches!(it.mode(), ClusterMode::Loading | ClusterMode::Following))
}

/// The state with which the cluster was last promoted.
pub(crate) fn promoted_from(client: &Client) -> Result<Option<Lineage>, BackupError> {
    let state = read_state(client)?;
    Ok(StandbyRecord::decode(client, state)?.progress.promoted_from)
}

/// No version from before the cluster's last promotion is higher.
pub(crate) fn promotion_version(client: &Client) -> Result<Option<u64>, BackupError> {
    let state = read_state(client)?;
    Ok(StandbyRecord::decode(client, state)?.role().promotion_version())
}
