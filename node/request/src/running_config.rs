//! The configuration in effect on one core, which a reload can change while the node runs.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use krita_node_config::input::{Certificates, NodeInput};
use krita_node_config::{Config, CoreCounts, Differences};
use krita_proto::v1;

/// The current configuration and certificates, and the outcome of the last reload.
pub struct RunningConfig {
    config: RefCell<Arc<Config>>,
    cores: u16,
    certificates: RefCell<Option<Certificates>>,
    /// The configuration keys that have changed, but take effect only after a restart.
    waiting: RefCell<Vec<&'static str>>,
    /// Why the last reload was rejected; empty if it was accepted.
    refused: RefCell<String>,
    /// The number of accepted reloads.
    changes: Cell<u32>,
    /// The longest election timeout of this node on which leaders may rely; see `cluster::promise`.
    promised: Cell<Duration>,
}

impl RunningConfig {
    /// The configuration at startup, on a node with this many cores.
    pub fn new(input: &NodeInput, cores: u16) -> Self {
        Self {
            cores,
            config: RefCell::new(Arc::new(input.config.clone())),
            certificates: RefCell::new(input.certificates.clone()),
            waiting: RefCell::default(),
            refused: RefCell::default(),
            changes: Cell::new(0),
            promised: Cell::new(input.config.election_timeout),
        }
    }

    /// The configuration in effect.
    pub fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    /// How many cores share the memory limit.
    pub fn cores(&self) -> u16 {
        self.cores
    }

    /// How many objects of each kind the memory limit allows this core.
    pub fn counts(&self) -> CoreCounts {
        self.config.borrow().core_counts(self.cores)
    }

    /// The longest election timeout on which leaders may rely.
    pub fn promised(&self) -> Duration {
        self.promised.get()
    }

    /// Raises [`Self::promised`] to this value. A lower value is ignored.
    pub fn promise(&self, promised: Duration) {
        self.promised.set(promised.max(self.promised.get()));
    }

    /// The timeout of a request that specifies none.
    pub fn request_timeout(&self) -> Duration {
        self.config.borrow().request_timeout
    }

    /// Whether `cors_origins` allows at least one web origin to call the REST API.
    pub fn has_cors_origins(&self) -> bool {
        !self.config.borrow().cors_origins.is_empty()
    }

    /// When the node's certificate expires, in seconds since 1970, if that is known.
    pub fn certificate_expiry(&self) -> Option<u64> {
        self.certificates.borrow().as_ref().and_then(|set| set.expiry)
    }

    /// Whether these certificates differ from those in use.
    pub fn certificates_differ(&self, certificates: &Certificates) -> bool {
        self.certificates.borrow().as_ref() != Some(certificates)
    }

    /// Applies the reloadable settings, and returns which keys have changed.
    pub fn reload(&self, config: &Config, certificates: Option<&Certificates>) -> Differences {
        let (taken, differences) = self.config().with_running(config);
        *self.config.borrow_mut() = Arc::new(taken);
        if let Some(certificates) = certificates {
            *self.certificates.borrow_mut() = Some(certificates.clone());
        }
        self.waiting.borrow_mut().clone_from(&differences.waiting);
        self.refused.borrow_mut().clear();
        self.changes.set(self.changes.get() + 1);
        differences
    }

    /// Records that a reload was rejected.
    pub fn reject(&self, reason: &str) {
        reason.clone_into(&mut self.refused.borrow_mut());
    }

    /// Whether the last reload was rejected.
    pub fn is_refused(&self) -> bool {
        !self.refused.borrow().is_empty()
    }

    /// The reload state for status reports.
    pub fn status(&self) -> v1::ConfigStatus {
        v1::ConfigStatus {
            changes: self.changes.get(),
            waiting: self.waiting.borrow().iter().map(|key| (*key).to_owned()).collect(),
            refused: self.refused.borrow().clone(),
        }
    }
}
