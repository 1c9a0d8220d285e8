//! Configuration reloads: which changed keys a running node applies, and which require a restart.

use krita_proto::safeguards::{Safeguard, Safeguards};

use super::{Config, Encryption};

/// The keys that take effect without a restart. `docs/reference/configuration.md` marks them.
pub const RUNNING: [&str; 35] = [
    "encryption_key_file",
    "encryption_key_command",
    "tls_cert_path",
    "token",
    "token_sha256",
    "console",
    "cors_origins",
    "jwt_issuers",
    "memory_bytes",
    "memtable_bytes",
    "block_cache_bytes",
    "value_cache_bytes",
    "scrub_bytes_per_second",
    "election_timeout_ms",
    "heartbeat_interval_ms",
    "evict_when_slow",
    "leader_lease",
    "leader_lease_ms",
    "max_clock_drift_percent",
    "request_timeout_ms",
    "snapshot_ttl_ms",
    "connections_max",
    "connections_per_address_max",
    "handshakes_per_address_max",
    "log_file",
    "log_level",
    "audit_file",
    "audit_writes",
    "audit_reads",
    "audit_file_bytes",
    "audit_files",
    "trace_endpoint",
    "trace_headers",
    "trace_requests_per_second_max",
    "trace_keys",
];

/// The keys that differ in a reloaded configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Differences {
    /// The keys that have taken effect.
    pub taken: Vec<&'static str>,
    /// The keys that take effect at the next start.
    pub waiting: Vec<&'static str>,
}

impl Config {
    /// The safeguards that this configuration does not turn on.
    pub fn missing_safeguards(&self) -> Safeguards {
        let is_audited = self.audit.file.is_some();
        Safeguards::matching(|safeguard| !match safeguard {
            Safeguard::Encryption => self.encryption.is_on(),
            Safeguard::AuditLog => is_audited,
            Safeguard::AuditWrites => is_audited && self.audit.writes,
            Safeguard::AuditReads => is_audited && !self.audit.reads.is_empty(),
        })
    }

    /// Returns this configuration with its reloadable keys taken from `newer`. Also returns the keys that differ
    /// between the two.
    #[must_use]
    pub fn with_running(&self, newer: &Self) -> (Self, Differences) {
        // The pattern is exhaustive, so that every new key must be classified here.
        let Self {
            cluster_name,
            node_id,
            peers,
            join,
            data_directory,
            machine_memory_bytes: _,
            memory_bytes,
            port,
            bind_address,
            bind_address_ipv6,
            advertised_address,
            zone,
            capacity,
            tls_cert_path,
            token_digest,
            insecure,
            console,
            cors_origins,
            jwt_issuers,
            cores,
            pin_cpus,
            io_backend,
            encryption,
            shards,
            replication_factor,
            election_timeout,
            heartbeat_interval,
            leader_lease,
            evict_when_slow,
            max_clock_drift_percent,
            leader_lease_duration,
            segment_bytes,
            disk_reserve_bytes,
            memtable_bytes,
            block_cache_bytes,
            filter_bytes,
            value_cache_bytes,
            checkpoint_after_bytes,
            inline_value_bytes,
            run_file_bytes: _,
            forms_with_hash_tags: _,
            scrub_bytes_per_second,
            auto_join,
            wait_for_order,
            feature_version_max,
            request_timeout,
            snapshot_ttl,
            connections_max,
            connections_per_address_max,
            handshakes_per_address_max,
            log_file,
            log_level,
            log_format,
            audit,
            traces,
        } = newer;
        // Turning TLS or authentication on or off requires a restart, because open connections cannot switch.
        let same_security =
            self.insecure == *insecure && self.token_digest.is_some() == token_digest.is_some();
        // Filters shrink only at a restart. Until then, they could take all of a lower limit.
        let keeps_limit = *memory_bytes < self.memory_bytes && *filter_bytes < self.filter_bytes;
        // A node cannot start to encrypt while its files are open.
        let keeps_encrypting = self.encryption.is_on() && encryption.is_on();
        let key_file_differs = self.encryption.key_file != encryption.key_file;
        let key_command_differs = self.encryption.key_command != encryption.key_command;
        let key_source = if keeps_encrypting { encryption } else { &self.encryption };
        let mut taken = self.clone();
        taken.encryption = Encryption { data_key: self.encryption.data_key, ..key_source.clone() };
        let running = [
            ("encryption_key_file", keeps_encrypting && key_file_differs),
            ("encryption_key_command", keeps_encrypting && key_command_differs),
            ("tls_cert_path", same_security && take(&mut taken.tls_cert_path, tls_cert_path)),
            ("token_sha256", same_security && take(&mut taken.token_digest, token_digest)),
            ("console", take(&mut taken.console, console)),
            ("cors_origins", take(&mut taken.cors_origins, cors_origins)),
            ("jwt_issuers", take(&mut taken.jwt_issuers, jwt_issuers)),
            ("memory_bytes", !keeps_limit && take(&mut taken.memory_bytes, memory_bytes)),
            ("memtable_bytes", take(&mut taken.memtable_bytes, memtable_bytes)),
            ("block_cache_bytes", take(&mut taken.block_cache_bytes, block_cache_bytes)),
            ("value_cache_bytes", take(&mut taken.value_cache_bytes, value_cache_bytes)),
            ("scrub_bytes_per_second", take(&mut taken.scrub_bytes_per_second, scrub_bytes_per_second)),
            ("election_timeout_ms", take(&mut taken.election_timeout, election_timeout)),
            ("heartbeat_interval_ms", take(&mut taken.heartbeat_interval, heartbeat_interval)),
            ("evict_when_slow", take(&mut taken.evict_when_slow, evict_when_slow)),
            ("leader_lease", take(&mut taken.leader_lease, leader_lease)),
            ("leader_lease_ms", take(&mut taken.leader_lease_duration, leader_lease_duration)),
            ("max_clock_drift_percent", take(&mut taken.max_clock_drift_percent, max_clock_drift_percent)),
            ("request_timeout_ms", take(&mut taken.request_timeout, request_timeout)),
            ("snapshot_ttl_ms", take(&mut taken.snapshot_ttl, snapshot_ttl)),
            ("connections_max", take(&mut taken.connections_max, connections_max)),
            (
                "connections_per_address_max",
                take(&mut taken.connections_per_address_max, connections_per_address_max),
            ),
            (
                "handshakes_per_address_max",
                take(&mut taken.handshakes_per_address_max, handshakes_per_address_max),
            ),
            ("log_file", take(&mut taken.log_file, log_file)),
            ("log_level", take(&mut taken.log_level, log_level)),
            ("audit_file", take(&mut taken.audit.file, &audit.file)),
            ("audit_writes", take(&mut taken.audit.writes, &audit.writes)),
            ("audit_reads", take(&mut taken.audit.reads, &audit.reads)),
            ("audit_file_bytes", take(&mut taken.audit.file_bytes, &audit.file_bytes)),
            ("audit_files", take(&mut taken.audit.files, &audit.files)),
            ("trace_endpoint", take(&mut taken.traces.endpoint, &traces.endpoint)),
            ("trace_headers", take(&mut taken.traces.headers, &traces.headers)),
            (
                "trace_requests_per_second_max",
                take(&mut taken.traces.requests_per_second_max, &traces.requests_per_second_max),
            ),
            ("trace_keys", take(&mut taken.traces.keys, &traces.keys)),
        ];
        let waiting = [
            ("cluster_name", self.cluster_name != *cluster_name),
            ("node_id", self.node_id != *node_id),
            ("peers", self.peers != *peers),
            ("join", self.join != *join),
            ("data_directory", self.data_directory != *data_directory),
            ("port", self.port != *port),
            (
                "bind_address",
                (self.bind_address, self.bind_address_ipv6) != (*bind_address, *bind_address_ipv6),
            ),
            ("advertised_address", self.advertised_address != *advertised_address),
            ("zone", self.zone != *zone),
            ("capacity", self.capacity != *capacity),
            ("feature_version_max", self.feature_version_max != *feature_version_max),
            ("checkpoint_after_bytes", self.checkpoint_after_bytes != *checkpoint_after_bytes),
            ("inline_value_bytes", self.inline_value_bytes != *inline_value_bytes),
            ("insecure", self.insecure != *insecure),
            ("token_sha256", !same_security && self.token_digest != *token_digest),
            ("cores", self.cores != *cores),
            ("pin_cpus", self.pin_cpus != *pin_cpus),
            ("io_backend", self.io_backend != *io_backend),
            ("encryption_key_file", !keeps_encrypting && key_file_differs),
            ("encryption_key_command", !keeps_encrypting && key_command_differs),
            ("encryption_data_key", self.encryption.data_key != encryption.data_key),
            ("shards", self.shards != *shards),
            ("replication_factor", self.replication_factor != *replication_factor),
            ("log_format", self.log_format != *log_format),
            ("segment_bytes", self.segment_bytes != *segment_bytes),
            ("disk_reserve_bytes", self.disk_reserve_bytes != *disk_reserve_bytes),
            ("memory_bytes", keeps_limit),
            ("filter_bytes", self.filter_bytes != *filter_bytes),
            ("auto_join", self.auto_join != *auto_join),
            ("wait_for_order", self.wait_for_order != *wait_for_order),
        ];
        let names = |keys: &[(&'static str, bool)]| -> Vec<&'static str> {
            keys.iter().filter(|(_, differs)| *differs).map(|(name, _)| *name).collect()
        };
        let differences = Differences { taken: names(&running), waiting: names(&waiting) };
        (taken, differences)
    }
}

/// Replaces a value with a newer one, and returns whether they differed.
fn take<T: Clone + PartialEq>(own: &mut T, newer: &T) -> bool {
    std::mem::replace(own, newer.clone()) != *newer
}
