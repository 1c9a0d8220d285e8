//! The corruption matrix. Each case corrupts one location in the files of one node of three, and records the outcome.
//!
//! A [`Case`] names the location, the kind of corruption, the node's role in the affected shard, and whether the node
//! is stopped or running. In every case the clients' histories must be linearizable, every shard must stay available,
//! and no other node may fail. The [`Outcome`] is the corrupted node's reaction: it repairs itself, or refuses to start
//! and names the file. `tests/golden/corruption.txt` lists the outcomes.
//!
//! - `divergence`: a replica whose state differs although its files are intact.
//! - `read_errors`: reads that fail for a while, on several nodes.
//! - [`repair`]: seeded runs with corruption on several replicas.
//! - `spot`: finds and corrupts a location. `world`: the cluster and its clients. [`table`]: the golden file.

mod divergence;
mod read_errors;
pub mod repair;
mod spot;
pub mod table;
mod world;

use std::fmt;
use std::time::Duration;

pub use read_errors::ReadOutage;
pub use spot::{Damage, Location};

use crate::cluster::Encryption;
use crate::trace::{self, EventLog};
use world::World;

/// The virtual time from the corruption until the replicas must be equal, unless the node has refused to start.
pub(crate) const HEALS_WITHIN: Duration = Duration::from_secs(60);

/// The longest time for which a shard may be unavailable while a node is corrupt.
pub(crate) const GAP_MAX: Duration = Duration::from_secs(10);

/// The corrupted node's role in the affected shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// The node leads the shard.
    Leader,
    /// The node is a follower of the shard.
    Follower,
}

/// When the corruption happens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Timing {
    /// After the node was killed, before it is started again.
    AtRest,
    /// While the node runs. It is killed and restarted later.
    Running,
}

/// One case of the matrix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Case {
    /// What is corrupted.
    pub location: Location,
    /// How it is corrupted.
    pub damage: Damage,
    /// The corrupted node's role in the shard.
    pub role: Role,
    /// When the corruption happens.
    pub timing: Timing,
}

impl Case {
    /// Returns all cases of the matrix.
    pub fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for location in Location::ALL {
            for damage in Damage::ALL {
                for role in [Role::Leader, Role::Follower] {
                    for timing in [Timing::AtRest, Timing::Running] {
                        // A running node seals its last batch almost at once.
                        if location == Location::UnsealedBatch && timing == Timing::Running {
                            continue;
                        }
                        cases.push(Self { location, damage, role, timing });
                    }
                }
            }
        }
        cases
    }
}

/// Formats a case as `KRITA_CASE` expects it: `SegmentHeader/Flipped/Leader/AtRest`.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{:?}/{:?}/{:?}", self.location, self.damage, self.role, self.timing)
    }
}

/// How the corrupted node reacted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// The location does not exist, or the corruption changed no byte.
    Absent,
    /// All replicas are equal again, and the node serves from its own disk.
    Heals {
        /// How many times the node exited and was restarted, as an init system would do.
        restarts: u32,
    },
    /// The node refuses to start until an operator intervenes. Its error must name the file.
    Refuses {
        /// The error.
        message: String,
    },
    /// Clients receive a corruption error, although other replicas have the value.
    ReadsFail,
    /// The node runs, but its replicas have not recovered within the time limit.
    StaysOut {
        /// What is still wrong.
        what: String,
    },
}

impl Outcome {
    /// Explains why this outcome is unacceptable. In every case the node must recover without intervention.
    pub fn problem(&self, case: &Case) -> Option<String> {
        let location = case.location;
        match self {
            Self::Heals { restarts } if *restarts > 1 => Some(format!("it took {restarts} restarts")),
            Self::Heals { .. } => None,
            // The `Created` marker is an empty file, so some kinds of corruption cannot change it.
            Self::Absent if location == Location::Created => None,
            Self::Absent => Some("the location does not exist in this cluster's files".to_owned()),
            Self::Refuses { message } => Some(format!("the node refuses to run: {message}")),
            Self::ReadsFail => {
                Some("clients receive corruption errors although other replicas are intact".to_owned())
            }
            Self::StaysOut { what } => Some(format!("the node has not recovered: {what}")),
        }
    }
}

/// A suspect replica stays suspect when it moves to another log. A node loses its log while the others are down, and
/// restarts with suspect replicas. They must still be suspect after a restart with more cores, which moves half of them
/// to a new log. Then the other nodes return and repair them.
///
/// # Errors
/// The violations, as text.
pub fn move_suspect_replicas(seed: u64, shown: bool) -> Result<(), String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut world = World::new(seed, event_log.clone());
        world.begin(Location::ManifestFirst);
        world.move_suspect_replicas();
        let violations = world.finish();
        if violations.is_empty() { Ok(()) } else { Err(violations.join("\n")) }
    })
}

/// A replica's state diverges, as it would after a bug that no checksum can detect. Within a minute it must be
/// detected, quarantined and rebuilt, and no client may read the wrong state. Returns the virtual time until the
/// detection, and until the replicas were equal.
///
/// # Errors
/// The violations, as text.
pub fn diverge(seed: u64, shown: bool) -> Result<(Duration, Duration), String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut world = World::new(seed, event_log.clone());
        world.begin(Location::ManifestFirst);
        let found = world.diverge();
        let violations = world.finish();
        if violations.is_empty() { found } else { Err(violations.join("\n")) }
    })
}

/// After read errors have passed, every key must be served, and no replica may keep a mark.
///
/// # Panics
/// If the cluster does not recover, or its history is not linearizable.
pub fn survive_read_outage(outage: ReadOutage, seed: u64, shown: bool) {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut world = World::new(seed, event_log.clone());
        world.begin(Location::ManifestFirst);
        world.survive(outage);
        assert_eq!(world.finish(), [""; 0], "{outage:?}");
    });
}

/// Runs one case. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(case: Case, seed: u64, shown: bool) -> Result<Outcome, String> {
    run_with(Encryption::Off, case, seed, shown)
}

/// Like [`run`], with encryption at rest.
///
/// # Errors
/// The violations, as text.
pub fn run_encrypted(case: Case, seed: u64, shown: bool) -> Result<Outcome, String> {
    run_with(Encryption::Fixed, case, seed, shown)
}

fn run_with(encryption: Encryption, case: Case, seed: u64, shown: bool) -> Result<Outcome, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut world = World::new(seed, event_log.clone());
        world.cluster.encryption.set(encryption);
        world.begin(case.location);
        let mut outcome = world.play(case);
        let mut violations = world.finish();
        if violations.iter().any(|violation| violation.contains("CORRUPTION:")) {
            // The corruption error is correct, but another replica should have served the read.
            outcome = Outcome::ReadsFail;
            violations
                .retain(|violation| !violation.contains("CORRUPTION:") && violation != world::NOT_SERVED);
        }
        if let Outcome::Refuses { message } = &outcome
            && let Some(file) = world.corrupted_file()
            && !message.contains(&file)
        {
            violations.push(format!("the node refuses without naming {file}: {message}"));
        }
        match violations.is_empty() {
            true => Ok(outcome),
            false => Err(violations.join("\n")),
        }
    })
}
