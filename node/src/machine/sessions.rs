//! Sessions: what makes a retried write apply once. Part of each shard's replicated state machine.
//!
//! A client names each write by (session, sequence). The shard remembers the outcome of every write of a
//! session from the session's *watermark* upwards; the watermark is the highest `lowest_unacknowledged` that
//! the client has sent. A copy of a remembered write gets the remembered outcome; a copy from below the
//! watermark gets "unknown" and is never applied; anything else is new.
//!
//! # Why no write is applied twice
//!
//! Take two copies of one write in the log, and let the earlier one have been applied. Between the two the
//! session either stayed known or was forgotten.
//!
//! - It stayed known: the outcome is remembered unless the watermark has passed the sequence. Either way the
//!   later copy is not applied.
//! - It was forgotten, which happens only once log time is past its last use by more than [`SESSION_TTL_MS`].
//!   A session carries one `register_until_ms` for life, and when it was registered, at log time R, that was
//!   at most R + [`REGISTER_WINDOW_MAX_MS`]. The last use is not before R, log time never falls, and
//!   `SESSION_TTL_MS > REGISTER_WINDOW_MAX_MS`; so log time is past `register_until_ms` for good, and the
//!   later copy finds an unknown session that may not be registered: not applied.
//!
//! A refusal ([`Outcome::SessionUnknown`], [`Outcome::SessionsFull`], [`Outcome::SequenceOutOfWindow`]) speaks
//! of the copy that got it, and is not remembered: a client that has sent several copies knows that a write was not
//! applied only if every copy was refused for want of room.
//!
//! # Two writes under one id
//!
//! Beside an outcome stands a digest of what the write asked for. A copy that asks for something else is none: its
//! client has used an id twice, and hears so instead of the other write's success. Steps of transactions and commands
//! of earlier formats have no digest, and nothing is said of them.
//!
//! # Bounds
//!
//! Sessions, outcomes per session and the bytes of all outcomes are bounded. Where they leave no room for a command,
//! sessions that were idle for longer than [`IDLE_MS`] go, the longest idle first, though they have not expired. The
//! proof above holds for them too: `IDLE_MS > REGISTER_WINDOW_MAX_MS`. Their clients are told that the session is
//! unknown and open another one. No session in use ever goes.
//!
//! Commands of the first format do not ask for that: replicas that ran an older version would not follow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, BytesMut};
use krita_proto::counter::AddError;

use crate::machine::command::patch::PatchError;
use crate::machine::command::{OPERATIONS_MAX, RequestId, WriteCommand, decode_add_error, encode_add_error};
use crate::machine::{MachineError, OperationOutcome, Outcome};

/// A session may be registered only up to this long after the log time that its client was told.
pub const REGISTER_WINDOW_MAX_MS: u64 = 30_000;

/// A session that was not used for longer than this, in log time, is forgotten.
pub const SESSION_TTL_MS: u64 = 600_000;

/// A session that was not used for longer than this, in log time, makes room for others in a full table.
pub const IDLE_MS: u64 = 60_000;

/// How far above its watermark a session's sequences may reach.
pub const SEQUENCE_WINDOW: u64 = 1024;

/// Most sessions of one shard.
pub const SESSIONS_MAX: usize = 16_384;

/// Most bytes that the remembered outcomes of one shard take in their encoding.
pub const RESULT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Most bytes that the encoding of all sessions takes.
pub const SESSIONS_BYTES_MAX: usize = 4 + SESSIONS_MAX * SESSION_BYTES + RESULT_BYTES_MAX;

/// Forgetting is paid in small pieces, so that one command after a long silence does not pay for all. Two or more,
/// so that the table shrinks faster than it grows.
const EXPIRED_PER_COMMAND: usize = 16;

const SESSION_BYTES: usize = 8 + 8 + 8 + 4;
const RESULT_BYTES: usize = 8 + 1 + 8 + 2;
const DIGEST_BYTES: usize = 4;
const SUM_BYTES: usize = 8;
const FAILED_BYTES: usize = 8 + 1 + 2 + 1;
const RESULT_APPLIED: u8 = 1;
const RESULT_CONDITION_FAILED: u8 = 2;
const RESULT_ADD_FAILED: u8 = 5;
const RESULT_PATCH_FAILED: u8 = 6;
/// Added to the kind of an outcome that has a digest.
const HAS_DIGEST: u8 = 2;
const FLAG_EXISTED: u8 = 1;
const FLAG_CHANGED: u8 = 2;
const FLAG_SUM: u8 = 4;

const _: () = {
    assert!(IDLE_MS > REGISTER_WINDOW_MAX_MS, "the proof above stands on this");
    assert!(SESSION_TTL_MS > IDLE_MS);
    assert!(EXPIRED_PER_COMMAND >= 2);
    let largest = RESULT_BYTES + DIGEST_BYTES + OPERATIONS_MAX * (1 + SUM_BYTES);
    assert!(largest <= RESULT_BYTES_MAX, "the largest outcome fits");
    assert!(FAILED_BYTES <= RESULT_BYTES, "admission reserves enough for a failed add or patch");
};

/// The sessions of one shard. Deterministic: equal commands in equal order make equal tables.
#[derive(Clone, Default, Debug)]
pub struct Sessions {
    by_id: BTreeMap<u64, Session>,
    /// (use, id) of every session, by a use that was its last one once: where it stands is put right only when it comes
    /// first and seems to have expired, not at each use.
    by_use: BTreeSet<(u64, u64)>,
    /// Sum of the encoded bytes of all remembered outcomes, <= RESULT_BYTES_MAX.
    result_bytes: usize,
}

#[derive(Clone, Debug)]
struct Session {
    /// Log time of the last command that named the session.
    last_used_ms: u64,
    /// By which use it stands in [`Sessions::by_use`]: the last one or an earlier one.
    listed_ms: u64,
    /// >= 1; every remembered sequence is in watermark .. watermark + SEQUENCE_WINDOW.
    watermark: u64,
    results: BTreeMap<u64, Remembered>,
}

/// A command, as far as sessions are concerned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked {
    request: RequestId,
    /// The bytes that the results of its operations take if it is applied.
    operation_bytes: usize,
    /// See [`WriteCommand::digest`].
    digest: u32,
}

impl Asked {
    pub(crate) fn of(command: &WriteCommand) -> Self {
        let operations = command.operations();
        let adds = operations.iter().filter(|operation| operation.action.is_add()).count();
        let operation_bytes = operations.len() + adds * SUM_BYTES;
        Self { request: command.request(), operation_bytes, digest: command.digest() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Remembered {
    /// 0 = not told.
    digest: u32,
    ended: Ended,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Ended {
    Applied { version: u64, results: Results },
    ConditionFailed { operation: u16, current_version: u64 },
    AddFailed { operation: u16, error: AddError },
    PatchFailed { operation: u16, error: PatchError },
}

/// The results of a write's operations as they are encoded: a flag byte for each, and after it the sum if it is an add.
/// Nearly every write is one put, which needs no allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Results {
    One([u8; 1]),
    Many(Box<[u8]>),
}

/// What to do with a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Admission {
    /// It is new: apply it, then [`Sessions::remember`] the outcome.
    Apply,
    /// Answer this, and apply nothing.
    Answer(Outcome),
}

impl Sessions {
    /// How many sessions the shard remembers.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether the shard remembers this session.
    pub fn knows(&self, session: u64) -> bool {
        self.by_id.contains_key(&session)
    }

    /// Whether the shard remembers no session.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Bytes that [`Sessions::encode`] appends.
    pub(crate) fn encoded_bytes(&self) -> usize {
        4 + self.by_id.len() * SESSION_BYTES + self.result_bytes
    }

    /// Decides about a command at log time `now_ms`, registering its session if that is due. `makes_room`: idle
    /// sessions go if there is no room for it.
    pub(crate) fn admit(&mut self, asked: Asked, now_ms: u64, makes_room: bool) -> Admission {
        let request = asked.request;
        self.expire(request.session, now_ms);
        if request.session == 0 {
            return Admission::Apply;
        }
        let mut admission = self.judge(asked, now_ms);
        for _ in 0..EXPIRED_PER_COMMAND {
            if !makes_room || admission != Admission::Answer(Outcome::SessionsFull) {
                break;
            }
            let Some(idle) = self.longest_unused(IDLE_MS, now_ms) else { break };
            self.forget(idle);
            admission = self.judge(asked, now_ms);
        }
        match admission {
            Admission::Apply => {
                let session = Session {
                    last_used_ms: now_ms,
                    listed_ms: now_ms,
                    watermark: request.lowest_unacknowledged.max(1),
                    results: BTreeMap::new(),
                };
                if let std::collections::btree_map::Entry::Vacant(entry) = self.by_id.entry(request.session) {
                    entry.insert(session);
                    self.by_use.insert((now_ms, request.session));
                }
                Admission::Apply
            }
            Admission::Answer(outcome) => Admission::Answer(outcome),
        }
    }

    /// The outcome that a request had when it was applied, if that is still remembered. Changes nothing.
    pub(crate) fn remembered(&self, request: RequestId, digest: u32) -> Option<Outcome> {
        let remembered = self.by_id.get(&request.session)?.results.get(&request.sequence)?;
        Some(remembered.outcome_for(digest))
    }

    /// Remembers the outcome of a command that [`Sessions::admit`] let through. `version` is that of its changes.
    pub(crate) fn remember(&mut self, asked: Asked, version: u64, outcome: &Outcome) {
        let Asked { request, digest, .. } = asked;
        if request.session == 0 {
            return;
        }
        let ended = match outcome {
            Outcome::Applied(operations) => Ended::Applied { version, results: Results::of(operations) },
            Outcome::AddFailed { operation, error } => {
                Ended::AddFailed { operation: *operation, error: *error }
            }
            &Outcome::PatchFailed { operation, error } => Ended::PatchFailed { operation, error },
            Outcome::ConditionFailed { operation, current_version } => {
                Ended::ConditionFailed { operation: *operation, current_version: *current_version }
            }
            Outcome::SessionUnknown
            | Outcome::SessionsFull
            | Outcome::OtherRequest
            | Outcome::SequenceOutOfWindow
            | Outcome::Locked(_)
            | Outcome::LostRace
            | Outcome::Prepared { .. }
            | Outcome::Finished
            | Outcome::Settled(_)
            | Outcome::Over
            | Outcome::NoRoom => {
                unreachable!("a refusal is never the outcome of an admitted command")
            }
        };
        let remembered = Remembered { digest, ended };
        let session = self.by_id.get_mut(&request.session).expect("an admitted command has a session");
        self.result_bytes += remembered.encoded_bytes();
        assert!(self.result_bytes <= RESULT_BYTES_MAX, "admission has checked the room");
        let earlier = session.results.insert(request.sequence, remembered);
        assert!(earlier.is_none(), "a remembered sequence is never applied again");
    }

    /// What to do with a command, as the table is now.
    fn judge(&mut self, asked: Asked, now_ms: u64) -> Admission {
        let admission = match self.by_id.contains_key(&asked.request.session) {
            true => self.admit_known(asked, now_ms),
            false => self.admit_unknown(asked.request, now_ms),
        };
        let result_bytes = RESULT_BYTES + digest_bytes(asked.digest) + asked.operation_bytes;
        match admission {
            Admission::Apply if self.result_bytes + result_bytes > RESULT_BYTES_MAX => {
                Admission::Answer(Outcome::SessionsFull)
            }
            admission => admission,
        }
    }

    fn admit_known(&mut self, asked: Asked, now_ms: u64) -> Admission {
        let request = asked.request;
        let session = self.by_id.get_mut(&request.session).expect("the caller has looked");
        session.last_used_ms = now_ms;
        if request.lowest_unacknowledged > session.watermark {
            session.watermark = request.lowest_unacknowledged;
            while let Some(oldest) = session.results.first_entry()
                && *oldest.key() < session.watermark
            {
                self.result_bytes -= oldest.remove().encoded_bytes();
            }
        }
        if request.sequence < session.watermark {
            return Admission::Answer(Outcome::SessionUnknown);
        }
        if let Some(remembered) = session.results.get(&request.sequence) {
            return Admission::Answer(remembered.outcome_for(asked.digest));
        }
        if request.sequence - session.watermark >= SEQUENCE_WINDOW {
            return Admission::Answer(Outcome::SequenceOutOfWindow);
        }
        Admission::Apply
    }

    fn admit_unknown(&self, request: RequestId, now_ms: u64) -> Admission {
        let until = request.register_until_ms;
        let may_register = until != 0 && now_ms <= until && until - now_ms <= REGISTER_WINDOW_MAX_MS;
        let watermark = request.lowest_unacknowledged.max(1);
        if !may_register || request.sequence < watermark {
            return Admission::Answer(Outcome::SessionUnknown);
        }
        if request.sequence - watermark >= SEQUENCE_WINDOW {
            return Admission::Answer(Outcome::SequenceOutOfWindow);
        }
        if self.by_id.len() >= SESSIONS_MAX {
            return Admission::Answer(Outcome::SessionsFull);
        }
        Admission::Apply
    }

    /// Forgets some of the expired sessions, and in any case `asked`, if that one has expired.
    fn expire(&mut self, asked: u64, now_ms: u64) {
        for _ in 0..EXPIRED_PER_COMMAND {
            match self.longest_unused(SESSION_TTL_MS, now_ms) {
                Some(id) => self.forget(id),
                None => break,
            }
        }
        if self.by_id.get(&asked).is_some_and(|session| now_ms - session.last_used_ms > SESSION_TTL_MS) {
            self.forget(asked);
        }
    }

    /// The session that was not used for the longest time, if that is more than `limit_ms`. The same on every replica,
    /// however their sessions are listed: none stands behind its last use.
    fn longest_unused(&mut self, limit_ms: u64, now_ms: u64) -> Option<u64> {
        loop {
            let (listed_ms, id) = *self.by_use.first()?;
            if now_ms - listed_ms <= limit_ms {
                return None;
            }
            let session = self.by_id.get_mut(&id).expect("only known sessions are listed");
            if session.last_used_ms == listed_ms {
                return Some(id);
            }
            session.listed_ms = session.last_used_ms;
            self.by_use.pop_first();
            self.by_use.insert((session.listed_ms, id));
        }
    }

    fn forget(&mut self, id: u64) {
        let session = self.by_id.remove(&id).expect("only known sessions are forgotten");
        self.by_use.remove(&(session.listed_ms, id));
        self.result_bytes -= session.results.values().map(Remembered::encoded_bytes).sum::<usize>();
    }

    /// Appends the table: a count (u32), then each session by rising id:
    /// `id u64, last used u64, watermark u64, outcomes u32`, then each outcome by rising sequence:
    /// `sequence u64, kind u8`, and for kind 1 (applied) `version u64, operations u16`, one flag byte for each
    /// operation (bit 0: the key existed, bit 1: it was changed, bit 2: its `sum i64` follows); for kind 2 (condition
    /// failed) `operation u16, current version u64`; for kind 5 (add failed) `operation u16, error code u8`. Kinds 3, 4
    /// and 7 are the same with the write's digest (u32) after the kind. Only adds produce bit 2 and kinds 5 and 7.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(self.by_id.len() as u32);
        for (id, session) in &self.by_id {
            out.put_u64_le(*id);
            out.put_u64_le(session.last_used_ms);
            out.put_u64_le(session.watermark);
            out.put_u32_le(session.results.len() as u32);
            for (sequence, remembered) in &session.results {
                out.put_u64_le(*sequence);
                remembered.encode(out);
            }
        }
    }

    /// Reads what [`Sessions::encode`] wrote, from the front of `bytes`.
    pub(crate) fn decode(bytes: &mut &[u8], now_ms: u64) -> Result<Self, MachineError> {
        let count = take_u32(bytes)? as usize;
        if count > SESSIONS_MAX {
            return Err(MachineError("too many sessions"));
        }
        let mut sessions = Self::default();
        let mut id_before = 0;
        for _ in 0..count {
            let id = take_u64(bytes)?;
            if id <= id_before {
                return Err(MachineError("session ids are not positive and increasing"));
            }
            id_before = id;
            let session = Session::decode(bytes)?;
            if session.last_used_ms > now_ms {
                return Err(MachineError("a session was used after the machine's log time"));
            }
            let bytes_of_results = session.results.values().map(Remembered::encoded_bytes);
            sessions.result_bytes += bytes_of_results.sum::<usize>();
            if sessions.result_bytes > RESULT_BYTES_MAX {
                return Err(MachineError("too many stored session results"));
            }
            sessions.by_use.insert((session.last_used_ms, id));
            sessions.by_id.insert(id, session);
        }
        Ok(sessions)
    }
}

/// How sessions are listed is no part of the replicated state.
impl PartialEq for Sessions {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

impl Eq for Sessions {}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        (self.last_used_ms, self.watermark, &self.results)
            == (other.last_used_ms, other.watermark, &other.results)
    }
}

impl Eq for Session {}

impl Session {
    fn decode(bytes: &mut &[u8]) -> Result<Self, MachineError> {
        let last_used_ms = take_u64(bytes)?;
        let watermark = take_u64(bytes)?;
        if watermark == 0 {
            return Err(MachineError("a watermark is zero"));
        }
        let mut results = BTreeMap::new();
        let mut lowest = watermark;
        for _ in 0..take_u32(bytes)? {
            let sequence = take_u64(bytes)?;
            if sequence < lowest || sequence - watermark >= SEQUENCE_WINDOW {
                return Err(MachineError("stored sequence numbers are not increasing within the window"));
            }
            lowest = sequence.saturating_add(1);
            if results.insert(sequence, Remembered::decode(bytes)?).is_some() {
                return Err(MachineError("a sequence number is stored twice"));
            }
        }
        Ok(Self { last_used_ms, listed_ms: last_used_ms, watermark, results })
    }
}

impl Results {
    fn of(operations: &[OperationOutcome]) -> Self {
        let flags = |operation: &OperationOutcome| {
            let existed = if operation.existed { FLAG_EXISTED } else { 0 };
            let changed = if operation.version != 0 { FLAG_CHANGED } else { 0 };
            existed | changed
        };
        if let [operation @ OperationOutcome { sum: None, .. }] = operations {
            return Self::One([flags(operation)]);
        }
        let mut bytes = Vec::with_capacity(operations.len());
        for operation in operations {
            match operation.sum {
                None => bytes.push(flags(operation)),
                Some(sum) => {
                    bytes.push(flags(operation) | FLAG_SUM);
                    bytes.put_i64_le(sum);
                }
            }
        }
        Self::Many(bytes.into())
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            Self::One(bytes) => bytes,
            Self::Many(bytes) => bytes,
        }
    }

    /// The operations' outcomes, if the write had this version.
    fn outcomes(&self, version: u64) -> impl Iterator<Item = OperationOutcome> {
        let mut rest = self.as_slice();
        std::iter::from_fn(move || {
            (!rest.is_empty()).then(|| take_result(&mut rest, version).expect("encoded by `Results::of`"))
        })
    }
}

/// Takes one operation's result off `bytes`.
fn take_result(bytes: &mut &[u8], version: u64) -> Result<OperationOutcome, MachineError> {
    let [flags] = take(bytes)?;
    if flags & !(FLAG_EXISTED | FLAG_CHANGED | FLAG_SUM) != 0 {
        return Err(MachineError("a stored session result has an unknown flag"));
    }
    Ok(OperationOutcome {
        version: if flags & FLAG_CHANGED == 0 { 0 } else { version },
        existed: flags & FLAG_EXISTED != 0,
        sum: if flags & FLAG_SUM == 0 { None } else { Some(i64::from_le_bytes(take(bytes)?)) },
    })
}

fn digest_bytes(digest: u32) -> usize {
    if digest == 0 { 0 } else { DIGEST_BYTES }
}

impl Remembered {
    fn encoded_bytes(&self) -> usize {
        digest_bytes(self.digest)
            + match &self.ended {
                Ended::Applied { results, .. } => RESULT_BYTES + results.as_slice().len(),
                Ended::ConditionFailed { .. } => RESULT_BYTES,
                Ended::AddFailed { .. } | Ended::PatchFailed { .. } => FAILED_BYTES,
            }
    }

    /// The answer to a copy with this digest, or to what is no copy.
    fn outcome_for(&self, digest: u32) -> Outcome {
        if digest != self.digest && digest != 0 && self.digest != 0 {
            return Outcome::OtherRequest;
        }
        self.ended.outcome()
    }

    fn encode(&self, out: &mut BytesMut) {
        let (kind, has_digest) = (self.ended.kind(), self.digest != 0);
        out.put_u8(if has_digest { kind + HAS_DIGEST } else { kind });
        if has_digest {
            out.put_u32_le(self.digest);
        }
        self.ended.encode(out);
    }

    fn decode(bytes: &mut &[u8]) -> Result<Self, MachineError> {
        let [kind] = take::<1>(bytes)?;
        if kind <= HAS_DIGEST || kind == RESULT_ADD_FAILED || kind == RESULT_PATCH_FAILED {
            return Ok(Self { digest: 0, ended: Ended::decode(kind, bytes)? });
        }
        let digest = take_u32(bytes)?;
        if digest == 0 {
            return Err(MachineError("a stored session result has an empty digest"));
        }
        Ok(Self { digest, ended: Ended::decode(kind - HAS_DIGEST, bytes)? })
    }
}

impl Ended {
    fn kind(&self) -> u8 {
        match self {
            Self::Applied { .. } => RESULT_APPLIED,
            Self::ConditionFailed { .. } => RESULT_CONDITION_FAILED,
            Self::AddFailed { .. } => RESULT_ADD_FAILED,
            Self::PatchFailed { .. } => RESULT_PATCH_FAILED,
        }
    }

    fn outcome(&self) -> Outcome {
        match self {
            Self::Applied { version, results } => Outcome::Applied(results.outcomes(*version).collect()),
            Self::AddFailed { operation, error } => {
                Outcome::AddFailed { operation: *operation, error: *error }
            }
            &Self::PatchFailed { operation, error } => Outcome::PatchFailed { operation, error },
            Self::ConditionFailed { operation, current_version } => {
                Outcome::ConditionFailed { operation: *operation, current_version: *current_version }
            }
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Applied { version, results } => {
                out.put_u64_le(*version);
                out.put_u16_le(results.outcomes(*version).count() as u16);
                out.put_slice(results.as_slice());
            }
            Self::AddFailed { operation, error } => {
                out.put_u16_le(*operation);
                out.put_u8(encode_add_error(*error));
            }
            Self::PatchFailed { operation, error } => {
                out.put_u16_le(*operation);
                out.put_u8(*error as u8);
            }
            Self::ConditionFailed { operation, current_version } => {
                out.put_u16_le(*operation);
                out.put_u64_le(*current_version);
            }
        }
    }

    fn decode(kind: u8, bytes: &mut &[u8]) -> Result<Self, MachineError> {
        match kind {
            RESULT_APPLIED => {
                let version = take_u64(bytes)?;
                let count = usize::from(u16::from_le_bytes(take(bytes)?));
                // None: a transaction was decided here that changed other shards alone.
                if count > OPERATIONS_MAX {
                    return Err(MachineError("a stored session result has too many operations"));
                }
                let start = *bytes;
                (0..count).try_for_each(|_| take_result(bytes, version).map(drop))?;
                let results = match &start[..start.len() - bytes.len()] {
                    [flags] => Results::One([*flags]),
                    encoded => Results::Many(encoded.into()),
                };
                Ok(Self::Applied { version, results })
            }
            RESULT_ADD_FAILED | RESULT_PATCH_FAILED => {
                let (operation, [code]) = (u16::from_le_bytes(take(bytes)?), take(bytes)?);
                let failed = match kind {
                    RESULT_ADD_FAILED => {
                        decode_add_error(code).map(|error| Self::AddFailed { operation, error })
                    }
                    _ => PatchError::decode(code).map(|error| Self::PatchFailed { operation, error }),
                };
                failed.ok_or(MachineError("a stored session result has an unknown error"))
            }
            RESULT_CONDITION_FAILED => Ok(Self::ConditionFailed {
                operation: u16::from_le_bytes(take(bytes)?),
                current_version: take_u64(bytes)?,
            }),
            _ => Err(MachineError("a stored session result has an unknown kind")),
        }
    }
}

/// Takes the first bytes off `bytes`.
pub(crate) fn take<const LENGTH: usize>(bytes: &mut &[u8]) -> Result<[u8; LENGTH], MachineError> {
    let (first, rest) = bytes.split_first_chunk::<LENGTH>().ok_or(MachineError("the data is truncated"))?;
    *bytes = rest;
    Ok(*first)
}

/// Takes a little-endian integer off `bytes`.
pub(crate) fn take_u64(bytes: &mut &[u8]) -> Result<u64, MachineError> {
    Ok(u64::from_le_bytes(take(bytes)?))
}

fn take_u32(bytes: &mut &[u8]) -> Result<u32, MachineError> {
    Ok(u32::from_le_bytes(take(bytes)?))
}
