//! Decides what goes into the audit log: every denied request, every admin command and, if configured, every write and
//! the reads of some prefixes. The core that has the client's connection records a request when it responds.
//!
//! The front ends reject such requests while the log fails. The records of the requests in
//! progress wait in memory, so their number is bounded.
//!
//! With the audit log disabled, a request costs one check of a flag.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;
use krita_node_config as config;
use krita_node_failure::Failure;
use krita_node_security::audit::{AuditEvent, AuditLog, AuditRecord};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_runtime::WallTime;

use crate::MetaView;
use crate::access::events::{Described, describe};
use crate::access::reads::AuditedPrefixes;
use crate::access::{Authorizer, Caller, Origin};
use crate::message::Message;
use crate::operation::{Audit, OperationKind};

/// The maximum length, in characters, of a rejected client's self-description in a record.
const CLIENT_NAME_CHARS_MAX: usize = 128;

/// The maximum total size of the keys in one record.
const KEYS_BYTES_MAX: usize = 1 << 20;

/// Creates the audit records of one core.
pub struct Auditor {
    log: AuditLog,
    level: Cell<Level>,
    reads: RefCell<AuditedPrefixes>,
    /// Provides the caller's name for a record.
    authorizer: Rc<Authorizer>,
    /// Provides the names of the members that admin commands refer to.
    meta: Rc<MetaView>,
    wall_clock: Box<dyn Fn() -> WallTime>,
}

/// Which requests the audit log records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Level {
    Off,
    /// Denied requests and admin commands.
    Admin,
    /// Denied requests, admin commands and writes.
    Writes,
}

impl Auditor {
    pub fn new(
        log: AuditLog,
        settings: &config::Audit,
        authorizer: Rc<Authorizer>,
        meta: Rc<MetaView>,
        wall_clock: impl Fn() -> WallTime + 'static,
    ) -> Self {
        let auditor = Self {
            log,
            level: Cell::new(Level::Off),
            reads: RefCell::default(),
            authorizer,
            meta,
            wall_clock: Box::new(wall_clock),
        };
        auditor.configure(settings);
        auditor
    }

    /// Applies reloaded settings.
    pub fn configure(&self, settings: &config::Audit) {
        *self.reads.borrow_mut() = AuditedPrefixes::new(&settings.reads);
        self.level.set(match (&settings.file, settings.writes) {
            (None, _) => Level::Off,
            (Some(_), false) => Level::Admin,
            (Some(_), true) => Level::Writes,
        });
    }

    /// Whether requests of this kind are recorded whatever their outcome.
    #[inline]
    pub fn records_all(&self, kind: FrameKind) -> bool {
        self.is_enabled()
            && match OperationKind::of_frame(kind).map(OperationKind::audit) {
                Some(Audit::Admin) => true,
                Some(Audit::Write) => self.level.get() == Level::Writes,
                // It may export the digests of the tokens.
                Some(Audit::Read) => kind == FrameKind::ClusterRead,
                None => false,
            }
    }

    /// Whether the reads of any prefix are recorded.
    #[inline]
    pub fn records_reads(&self) -> bool {
        self.is_enabled() && !self.reads.borrow().is_empty()
    }

    /// Whether a request reads an audited prefix.
    #[inline]
    pub fn is_audited_read(&self, message: &Message) -> bool {
        self.records_reads() && self.reads.borrow().are_read_by(message)
    }

    /// Whether a request must be passed to [`Self::record`] whatever its outcome.
    #[inline]
    pub fn covers(&self, message: &Message) -> bool {
        self.records_all(message.kind()) || self.is_audited_read(message)
    }

    /// Rejects a request whose record could not be written now.
    #[inline]
    pub fn admit(&self, message: &Message) -> Result<(), Failure> {
        if self.is_rejecting() && self.covers(message) && self.describe(message).changes {
            return Err(Failure::not_ready(
                "cannot record the request: this node's audit log fails; see `kritactl status`",
            ));
        }
        Ok(())
    }

    /// True if the failure is a denial of access, and false for any other error.
    pub fn is_denial(failure: &Failure) -> bool {
        matches!(
            failure.code,
            ErrorCode::Unauthenticated | ErrorCode::PermissionDenied | ErrorCode::WrongCluster
        )
    }

    /// Describes a request, for a later [`Self::record`]. The result keeps none of its values in memory.
    pub fn describe(&self, message: &Message) -> Described {
        let mut described = describe(message, self.meta.state().as_deref());
        described.changes = described.changes || self.is_audited_read(message);
        described
    }

    /// Records the outcome of a request if it was denied, or if the log [covers](Self::covers) it. The outcome of a
    /// success is its encoded response.
    pub fn record_request(&self, caller: &Caller, message: &Message, outcome: Result<&Bytes, &Failure>) {
        if (self.is_enabled() && outcome.is_err_and(Self::is_denial)) || self.covers(message) {
            self.record_response(caller, message.kind(), self.describe(message), outcome);
        }
    }

    /// Records the denial of a frame that was not decoded. Any other failure of such a frame has touched nothing.
    pub fn record_undecoded(&self, caller: &Caller, kind: FrameKind, failure: &Failure) {
        self.record_denial(caller, || AuditEvent::new(kind.name(), ""), failure);
    }

    /// Like [`Self::record`], with the keys that an audited read of this kind has returned.
    pub fn record_response(
        &self,
        caller: &Caller,
        kind: FrameKind,
        mut described: Described,
        outcome: Result<&Bytes, &Failure>,
    ) {
        // A record names what the client has asked for, not how the node serves it.
        let serves_scan =
            kind == FrameKind::Query && matches!(caller, Caller::Remote(it) if it.is_scan.get());
        if serves_scan {
            let name = OperationKind::Scan.event_name();
            described.event.what = name.into();
            for (operation, _) in &mut described.event.keys {
                *operation = name;
            }
        }
        if let (Ok(response), true) = (outcome, self.records_reads()) {
            let is_scan = serves_scan || kind == FrameKind::Scan;
            described.event.returned =
                self.reads.borrow().returned_in(kind, is_scan, response).unwrap_or_default();
        }
        self.record(caller, described, outcome.err());
    }

    /// Returns the result of an access check unchanged, and records it if it is a denial.
    pub fn record_if_denied<T>(
        &self,
        caller: &Caller,
        event: impl FnOnce() -> AuditEvent,
        result: Result<T, Failure>,
    ) -> Result<T, Failure> {
        result.inspect_err(|failure| self.record_denial(caller, event, failure))
    }

    /// Records that a native connection was denied. `client` is how the client described itself.
    pub fn record_denied_connection(
        &self,
        caller: Caller,
        address: Option<SocketAddr>,
        what: &str,
        client: &str,
        failure: &Failure,
    ) {
        let event = || AuditEvent::new(what, client.chars().take(CLIENT_NAME_CHARS_MAX).collect::<String>());
        self.record_denial(&caller.at(Origin::native(address)), event, failure);
    }

    /// Writes a record if the request changes something, is an audited read, or was denied.
    pub fn record(&self, caller: &Caller, described: Described, failure: Option<&Failure>) {
        let Described { mut event, changes } = described;
        let denial = failure.filter(|failure| Self::is_denial(failure));
        // The node's own requests have no origin, and are not audited.
        let Caller::Remote(remote) = caller else { return };
        // A request that was rejected before or by `admit` has revealed and changed nothing, and its record would grow
        // the queue without bound.
        let is_turned_away =
            |code| matches!(code, ErrorCode::NotReady | ErrorCode::Overloaded | ErrorCode::RateLimited);
        let is_unadmitted = self.is_rejecting() && failure.is_some_and(|it| is_turned_away(it.code));
        if (!changes && denial.is_none()) || is_unadmitted {
            return;
        }
        event.subject = caller.subject().map(str::to_owned);
        event.name = caller.jwt().and_then(|jwt| jwt.name.clone());
        // Anyone can cause a denial, so a flood of those must not displace the real changes.
        event.is_administrative &= denial.is_none();
        let keys = std::mem::take(&mut event.keys);
        let record = AuditRecord {
            at: (self.wall_clock)(),
            who: self.authorizer.name_of(&remote.caller),
            address: remote.origin.address,
            door: remote.origin.front_end,
            event,
            outcome: failure.map_or("OK", |failure| failure.code.row().name),
            // Only a denial's message is recorded, because other error messages may quote the request.
            reason: denial.map(|failure| failure.message.clone()).unwrap_or_default(),
        };
        let is_rejected = denial.is_some() || failure.is_some_and(|it| it.code == ErrorCode::InvalidArgument);
        self.write_in_parts(record, keys, is_rejected);
    }

    /// Writes as many copies of a record as its keys need, so that padding cannot hide a key. A rejected request has
    /// touched no key, and gets only one.
    fn write_in_parts(&self, mut record: AuditRecord, keys: Vec<(&'static str, Vec<u8>)>, is_rejected: bool) {
        let mut bytes = 0;
        for (operation, key) in keys {
            bytes += key.len();
            if bytes > KEYS_BYTES_MAX {
                if is_rejected {
                    record.event.keys_left_out += 1;
                    continue;
                }
                self.log.take(record.clone());
                record.event.keys.clear();
                bytes = key.len();
            }
            record.event.keys.push((operation, key));
        }
        self.log.take(record);
    }

    /// Records a change that the cluster has made by itself.
    pub fn record_automatic(&self, event: AuditEvent) {
        if self.is_enabled() {
            self.log.take(AuditRecord::internal((self.wall_clock)(), "cluster", event));
        }
    }

    #[inline]
    fn is_enabled(&self) -> bool {
        self.level.get() != Level::Off
    }

    #[inline]
    fn is_rejecting(&self) -> bool {
        self.is_enabled() && self.log.is_failing()
    }

    /// Records a failure if it is a denial.
    pub fn record_denial(&self, caller: &Caller, event: impl FnOnce() -> AuditEvent, failure: &Failure) {
        if self.is_enabled() && Self::is_denial(failure) {
            self.record(caller, Described { event: event(), changes: false }, Some(failure));
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_security::auth::TokenDigest;
    use krita_proto::frame::{Flags, Frame};
    use krita_proto::v1;

    use super::*;
    use crate::access::testing::{Records, audit_log, encode};
    use crate::header::Request;

    fn settings(level: Level) -> config::Audit {
        let file = (level != Level::Off).then(|| "audit.log".into());
        config::Audit {
            file,
            writes: level != Level::Admin,
            reads: Vec::new(),
            file_bytes: 1 << 20,
            files: 1,
        }
    }

    fn auditor(level: Level) -> (Auditor, Records) {
        let (log, records) = audit_log();
        let authorizer = Rc::new(Authorizer::new(Some(TokenDigest::of("admin")), || 0));
        (Auditor::new(log, &settings(level), authorizer, Rc::default(), || WallTime(0)), records)
    }

    fn send<M: Clone + Into<Message>>(auditor: &Auditor, message: &M, failure: Option<ErrorCode>) {
        let caller = Caller::Admin(TokenDigest::of("admin")).at(Origin::native(None));
        let failure = failure.map(|code| Failure::new(code, "reason"));
        auditor.record_request(
            &caller,
            &message.clone().into(),
            failure.as_ref().map_or(Ok(&Bytes::new()), Err),
        );
    }

    fn send_one_of_each(auditor: &Auditor) {
        send(auditor, &v1::Get::default(), None);
        send(auditor, &v1::Get::default(), Some(ErrorCode::Unavailable));
        send(auditor, &v1::Get::default(), Some(ErrorCode::PermissionDenied));
        send(auditor, &v1::Scrub::default(), None);
        send(auditor, &v1::Put::default(), Some(ErrorCode::ConditionFailed));
    }

    #[test]
    fn disabled_log_records_nothing() {
        let (auditor, records) = auditor(Level::Off);
        send_one_of_each(&auditor);
        assert_eq!(records.take(), [""; 0]);
    }

    #[test]
    fn denials_and_admin_commands_are_recorded() {
        let (auditor, records) = auditor(Level::Admin);
        send_one_of_each(&auditor);
        assert_eq!(records.take(), ["admin native get PERMISSION_DENIED", "admin native scrub OK"]);
    }

    #[test]
    fn reload_enables_the_recording_of_writes() {
        let (auditor, records) = auditor(Level::Admin);
        auditor.configure(&settings(Level::Writes));
        send_one_of_each(&auditor);
        assert_eq!(records.take()[2..], ["admin native put CONDITION_FAILED"]);
    }

    /// A new kind of request fails this test until it has a record, or is listed here with a reason.
    #[test]
    fn every_kind_of_request_has_a_distinct_record() {
        use FrameKind as Kind;
        let (auditor, records) = auditor(Level::Writes);
        auditor.configure(&config::Audit { reads: vec![String::new()], ..settings(Level::Writes) });
        let caller = Caller::Admin(TokenDigest::of("admin")).at(Origin::native(None));
        let get =
            || vec![v1::Operation { operation: Some(v1::operation::Operation::Get(Default::default())) }];
        let mut seen = std::collections::BTreeSet::new();
        for &kind in Kind::ALL.iter().filter(|kind| OperationKind::of_frame(**kind).is_some()) {
            let body = match kind {
                // Each request in it has its own record.
                Kind::Bundle => continue,
                // Monitoring changes nothing, and reveals no value.
                Kind::ClusterStatus | Kind::NodeStatus | Kind::ListLocks | Kind::ListIndexes => continue,
                Kind::Batch => encode(&v1::Batch { operations: get(), ..Default::default() }),
                Kind::Transact => encode(&v1::Transact { operations: get(), ..Default::default() }),
                Kind::ClusterRead => encode(&v1::ClusterRead { with_digests: true, ..Default::default() }),
                Kind::ShardOrder => encode(&v1::ShardOrder { drop_lost: Some(1), ..Default::default() }),
                Kind::ClusterChange => {
                    let change = Some(v1::cluster_change::Change::Drain(1));
                    encode(&v1::ClusterChange { change, ..Default::default() })
                }
                Kind::BackupStep => {
                    let step = Some(v1::backup_step::Step::ReadLeases(Default::default()));
                    encode(&v1::BackupStep { step, ..Default::default() })
                }
                Kind::NodeOrder => {
                    let order = Some(v1::node_order::Order::Join(Default::default()));
                    encode(&v1::NodeOrder { order })
                }
                _ => Bytes::new(),
            };
            let frame = Frame { kind, flags: Flags::NONE, correlation: 0, body };
            let request = Request::decode(&frame, &caller).unwrap().unwrap();
            auditor.record_request(&caller, &request.message, Ok(&Bytes::new()));
            let written = records.take();
            assert_eq!(written.len(), 1, "{kind} must have a record");
            assert!(seen.insert(written), "{kind} must have a name of its own");
        }
    }

    #[test]
    fn query_is_recorded_as_a_scan_only_if_it_serves_one() {
        let (auditor, records) = auditor(Level::Admin);
        let caller = Caller::Admin(TokenDigest::of("admin")).at(Origin::native(None));
        let denial = Failure::new(ErrorCode::PermissionDenied, "reason");
        auditor.record_request(&caller, &v1::Query::default().into(), Err(&denial));
        assert_eq!(records.take(), ["admin native query PERMISSION_DENIED"]);
        caller.begin_scan();
        auditor.record_request(&caller, &v1::Query::default().into(), Err(&denial));
        assert_eq!(records.take(), ["admin native scan PERMISSION_DENIED"]);
    }

    #[test]
    fn undecoded_frame_is_recorded_only_if_it_is_denied() {
        let (auditor, records) = auditor(Level::Writes);
        let caller = Caller::Anonymous.at(Origin::native(None));
        for code in [ErrorCode::InvalidArgument, ErrorCode::PermissionDenied] {
            auditor.record_undecoded(&caller, FrameKind::NodeOrder, &Failure::new(code, "reason"));
        }
        assert_eq!(records.take(), ["unknown native NodeOrder PERMISSION_DENIED"]);
    }

    #[test]
    fn large_batch_takes_several_records_unless_it_is_denied() {
        let (auditor, records) = auditor(Level::Writes);
        let delete = v1::OperationDelete { key: vec![b'k'; 4096].into(), ..Default::default() };
        let operation = v1::Operation { operation: Some(v1::operation::Operation::Delete(delete)) };
        let batch = v1::Batch { operations: vec![operation; 300], ..Default::default() };
        send(&auditor, &batch, None);
        assert_eq!(records.take().len(), 2);
        send(&auditor, &batch, Some(ErrorCode::PermissionDenied));
        assert_eq!(records.take().len(), 1);
    }

    #[test]
    fn automatic_changes_are_recorded_if_the_log_is_enabled() {
        for (level, count) in [(Level::Off, 0), (Level::Admin, 1)] {
            let (auditor, records) = auditor(level);
            auditor.record_automatic(AuditEvent::new("shard split", ""));
            assert_eq!(records.take(), vec!["cluster internal shard split OK"; count]);
        }
    }

    #[test]
    fn requests_of_the_node_itself_are_not_recorded() {
        let (auditor, records) = auditor(Level::Writes);
        auditor.record_request(&Caller::Node, &v1::Scrub::default().into(), Ok(&Bytes::new()));
        assert_eq!(records.take(), [""; 0]);
    }
}
