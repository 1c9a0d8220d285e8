//! What counts of a node's configuration now, on one core: it may change while the node runs.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use krita_proto::v1;

use crate::config::input::{Certificates, NodeInput};
use crate::config::{Config, Differences};

pub(crate) struct RunningConfig {
    config: RefCell<Arc<Config>>,
    certificates: RefCell<Option<Certificates>>,
    /// Keys that wait for the next start.
    waiting: RefCell<Vec<&'static str>>,
    /// Why the files as they are now are not taken up; empty: they are.
    refused: RefCell<String>,
    /// How often something was taken up.
    changes: Cell<u32>,
    /// The longest election time-out of this node on which leaders may rely; see `cluster::promise`.
    promised: Cell<Duration>,
}

impl RunningConfig {
    /// What the node is started with.
    pub(crate) fn new(input: &NodeInput) -> Self {
        Self {
            config: RefCell::new(Arc::new(input.config.clone())),
            certificates: RefCell::new(input.certificates.clone()),
            waiting: RefCell::default(),
            refused: RefCell::default(),
            changes: Cell::new(0),
            promised: Cell::new(input.config.election_timeout),
        }
    }

    /// The configuration as it counts now.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    /// The longest election time-out on which leaders may rely.
    pub(crate) fn promised(&self) -> Duration {
        self.promised.get()
    }

    /// Notes a longer one.
    pub(crate) fn promise(&self, promised: Duration) {
        self.promised.set(promised.max(self.promised.get()));
    }

    /// How long a request may take that names no time-out.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.config.borrow().request_timeout
    }

    /// When the node's certificate runs out, in seconds since 1970, if that is known.
    pub(crate) fn certificate_expiry(&self) -> Option<u64> {
        self.certificates.borrow().as_ref().and_then(|set| set.expiry)
    }

    /// Whether these are other certificates than those in use.
    pub(crate) fn differs(&self, certificates: &Certificates) -> bool {
        self.certificates.borrow().as_ref() != Some(certificates)
    }

    /// Takes up what can be, and says which keys have changed.
    pub(crate) fn take_up(&self, config: &Config, certificates: Option<&Certificates>) -> Differences {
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

    /// The files are refused as they are.
    pub(crate) fn refuse(&self, reason: &str) {
        reason.clone_into(&mut self.refused.borrow_mut());
    }

    /// Whether the files as they are now are not taken up.
    pub(crate) fn is_refused(&self) -> bool {
        !self.refused.borrow().is_empty()
    }

    /// For an operator.
    pub(crate) fn status(&self) -> v1::ConfigStatus {
        v1::ConfigStatus {
            changes: self.changes.get(),
            waiting: self.waiting.borrow().iter().map(|key| (*key).to_owned()).collect(),
            refused: self.refused.borrow().clone(),
        }
    }
}
