//! Enforces unique indexes on the shards that one core leads. `krita_node_machine::unique` has the protocol.
//!
//! | Module | Role |
//! |---|---|
//! | `checker` | Claims the values of a write to one shard |
//! | `service` | Serves `ClaimStep`: registers and releases claims, and answers challenges |
//! | `earlier` | Chooses the claims that the reply to a registration lists |
//! | `verifier` | Starts to enforce a new index, and claims the values of the existing keys |
//! | `sweeper` | Removes the claims that no key needs any longer |
//! | `sweep_budget` | Ends a pass of the sweeper that finds little to remove |
//! | `view` | Reads the unique values of keys from a pinned view |
//!
//! The claimant itself is in `crate::transaction`, whose coordinator needs it too.

use std::rc::Rc;

use krita_node_shard::handles::Handles;
use krita_node_shard::replication::disk_space::DiskSpaceMonitor;

use crate::transaction::UniqueChecks;

mod checker;
mod earlier;
mod service;
mod sweep_budget;
mod sweeper;
mod verifier;
mod view;

pub(crate) use checker::{Setback, UniqueChecker, needs_check};
use service::UniqueClaimService;
use sweeper::UniqueClaimSweeper;
use verifier::Verifier;
pub use view::read_claims;

/// The components of one core that enforce unique indexes.
pub struct Unique {
    pub service: UniqueClaimService,
    verifier: Rc<Verifier>,
    pub sweeper: Rc<UniqueClaimSweeper>,
}

impl Unique {
    pub fn new(handles: &Handles<'_>, disk_space: Rc<DiskSpaceMonitor>, checker: &UniqueChecker) -> Self {
        let reading = checker.reading.clone();
        Self {
            service: UniqueClaimService::new(handles, disk_space, reading.clone()),
            verifier: Rc::new(Verifier::new(handles, reading)),
            sweeper: Rc::new(UniqueClaimSweeper::new(handles)),
        }
    }

    /// Starts the background work that is due. Reads nothing from disk, and proposes nothing.
    pub fn tick(&self, host: &impl UniqueChecks) {
        self.verifier.tick(host);
        self.sweeper.tick(host);
    }
}

/// Whether an index that is unique per tag tolerates keys without a tag. A standby and a restore must copy all keys of
/// their source, which may have stored such keys before they were rejected.
fn admits_untagged(meta: &krita_node_request::MetaView) -> bool {
    meta.state()
        .as_ref()
        .is_some_and(|it| it.standby.primary_epoch().is_none() || it.restore.required_rights().is_some())
}
