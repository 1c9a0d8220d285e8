//! Takes up changed files while the node runs: core 0 hears of them and tells the others.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use krita_net::TlsConfig;
use krita_runtime::Runtime;

use crate::config::input::{Certificates, Reload};
use crate::context::messages::CoreMessage;
use crate::core::Core;
use crate::storage::open::{log_budgets, share};

impl<R: Runtime> Core<R> {
    /// Core 0: passes on what comes, for as long as the core lives.
    pub(super) async fn follow_reloads(self: Rc<Self>, reloads: impl Stream<Item = Reload>) {
        let mut reloads = pin!(reloads);
        while let Some(reload) = reloads.next().await {
            let reload = Arc::new(self.promised(reload).await);
            self.mesh.broadcast(|| CoreMessage::Reload(reload.clone()));
            self.take_up(&reload);
        }
    }

    /// The same, or a refusal where the node cannot write down what it promises by the new configuration.
    async fn promised(&self, reload: Reload) -> Reload {
        let Reload::Accepted { config, .. } = &reload else { return reload };
        match self.cluster.promises.extend(config.election_timeout).await {
            Ok(()) => reload,
            Err(failure) => Reload::Refused(failure.0),
        }
    }

    /// Has this core go by changed files.
    pub(super) fn take_up(&self, reload: &Reload) {
        let (config, certificates) = match reload {
            Reload::Accepted { config, certificates } => (config, certificates.as_ref()),
            Reload::Refused(reason) => {
                if self.node.is_first_core() {
                    tracing::error!("rejected the changed configuration and kept the previous one: {reason}");
                }
                return self.running.refuse(reason);
            }
        };
        let renewed = certificates.filter(|set| self.running.differs(set));
        if let Some(reason) = renewed.and_then(|set| self.renew(set).err()) {
            return self.take_up(&Reload::Refused(reason));
        }
        let differences = self.running.take_up(config, renewed);
        self.running.promise(self.running.config().election_timeout);
        self.replication.timing.apply();
        self.rebudget();
        self.auditor.configure(&self.running.config().audit);
        if differences.taken.contains(&"token_sha256") {
            self.authorizer.replace_admin(self.running.config().token_digest);
        }
        if self.node.is_first_core() {
            let certificates = if renewed.is_some() { "new" } else { "unchanged" };
            let (taken, waiting) = (differences.taken.join(", "), differences.waiting.join(", "));
            tracing::info!(taken, waiting_for_restart = waiting, certificates, "configuration reloaded");
        }
    }

    /// Gives this core's logs and scans the memory that they may have now.
    pub(super) fn rebudget(&self) {
        let config = self.running.config();
        self.memory.set_limit(config.in_flight_bytes(self.mesh.cores()));
        self.views.set_memtable_bytes(share(config.memtable_bytes, self.mesh.cores()));
        if let Some(serving) = self.replicas.serving().as_ref() {
            let budgets = log_budgets(&config, serving.cluster.logs_total);
            serving.logs.iter().for_each(|log| log.store.set_budgets(budgets));
        }
    }

    /// Shows these certificates on all new connections. Those that are open stay.
    fn renew(&self, set: &Certificates) -> Result<(), String> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let newer = TlsConfig::from_pem(&set.ca, &set.certificate, &set.key);
        tls.replace(&newer.map_err(|error| format!("cannot use the certificates: {error}"))?);
        Ok(())
    }
}
