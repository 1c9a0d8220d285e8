//! Applies a reloaded configuration and certificates. Core 0 receives each reload and sends it to the other cores.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use krita_net::TlsConfig;
use krita_node_config::input::{Certificates, Reload};
use krita_node_request::core_messages::CoreMessage;
use krita_node_security::audit::AuditEvent;
use krita_node_shard::storage::open::{log_budgets, share};

use crate::event_loop::Core;

impl Core {
    /// Applies each reload on all cores. Runs on core 0.
    pub(super) async fn follow_reloads(self: Rc<Self>, reloads: impl Stream<Item = Reload>) {
        let mut reloads = pin!(reloads);
        while let Some(reload) = reloads.next().await {
            let reload = Arc::new(self.persist_election_timeout(reload).await);
            self.mesh.broadcast(|| CoreMessage::Reload(reload.clone()));
            self.apply_reload(&reload);
        }
    }

    /// Persists the new election timeout, on which leases will rely. Rejects the reload if that fails.
    async fn persist_election_timeout(&self, reload: Reload) -> Reload {
        let Reload::Accepted { config, .. } = &reload else { return reload };
        match self.cluster.promises.extend(config.election_timeout).await {
            Ok(()) => reload,
            Err(failure) => Reload::Refused(failure.0),
        }
    }

    /// Passes a reload to the components of this core.
    pub(super) fn apply_reload(&self, reload: &Reload) {
        let (config, certificates) = match reload {
            Reload::Accepted { config, certificates } => (config, certificates.as_ref()),
            Reload::Refused(reason) => {
                if self.node.is_first_core() {
                    tracing::error!("rejected the changed configuration and kept the previous one: {reason}");
                    // The reason is left out, because it may quote the file.
                    self.auditor.record_automatic(AuditEvent::new("reload rejected", ""));
                }
                return self.running.reject(reason);
            }
        };
        let renewed = certificates.filter(|set| self.running.certificates_differ(set));
        if let Some(reason) = renewed.and_then(|set| self.replace_certificates(set).err()) {
            return self.apply_reload(&Reload::Refused(reason));
        }
        let differences = self.running.reload(config, renewed);
        self.running.promise(self.running.config().election_timeout);
        self.replication.timing.apply();
        self.apply_memory_budgets();
        self.node.input().safeguards.set_missing(self.running.config().missing_safeguards());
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

    /// Applies the configured memory limits to this core's requests, pools, queues, replicas and logs.
    pub(super) fn apply_memory_budgets(&self) {
        let config = self.running.config();
        let limits = config.core_memory(self.mesh.cores());
        self.memory.set_limit(limits.in_flight);
        self.memory.set_pool_limit(limits.pools);
        self.replicas.flow().set_limits(limits);
        self.queues.set_counts(self.running.counts());
        self.views.set_memtable_bytes(share(config.memtable_bytes, self.mesh.cores()));
        if let Some(serving) = self.replicas.serving().as_ref() {
            let budgets = log_budgets(&config, serving.cluster.logs_total);
            serving.logs.iter().for_each(|log| log.store.set_budgets(budgets));
        }
    }

    /// Uses these certificates for new connections. Open connections are unaffected.
    fn replace_certificates(&self, set: &Certificates) -> Result<(), String> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let newer = TlsConfig::from_pem(&set.ca, &set.certificate, &set.key);
        tls.replace(&newer.map_err(|error| format!("cannot use the certificates: {error}"))?);
        Ok(())
    }
}
