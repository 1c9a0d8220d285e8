//! The sessions of one slice.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use bytes::{BufMut, BytesMut};
use krita_engine::ByteReader;

use crate::command::RequestId;
use crate::sessions::remembered::Remembered;
use crate::sessions::{
    EXPIRED_PER_COMMAND, IDLE_MS, REGISTER_WINDOW_MAX_MS, RESULT_BYTES_MAX, SEQUENCE_WINDOW, SESSION_TTL_MS,
    SESSIONS_MAX, SessionRequest,
};
use crate::{MachineError, Outcome, TRUNCATED};

/// The bytes of an encoded session, with its id and without its outcomes.
pub(super) const SESSION_BYTES: usize = 8 + 8 + 8 + 4;

/// The bit that marks a closed session in its encoded number of outcomes.
const CLOSED: u32 = 1 << 31;

#[derive(Clone, Default, Debug)]
pub(super) struct Table {
    by_id: BTreeMap<u64, Session>,
    /// The (`listed_ms`, id) of every session. To keep writes cheap, an entry is updated only when it is the oldest and
    /// appears to have expired, not at each use.
    by_use: BTreeSet<(u64, u64)>,
    /// Sum of the encoded bytes of all remembered outcomes. Only an import takes it above RESULT_BYTES_MAX.
    result_bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Session {
    /// Log time of the last command that named the session.
    last_used_ms: u64,
    /// The session's time in [`Table::by_use`]; at most `last_used_ms`.
    listed_ms: u64,
    /// The lowest unacknowledged sequence; at least 1. Every remembered sequence is in
    /// `watermark..watermark + SEQUENCE_WINDOW`.
    watermark: u64,
    results: BTreeMap<u64, Remembered>,
    /// True if the session admits no new write, because another shard may have forgotten some of its outcomes.
    is_closed: bool,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn last_used_ms(&self) -> Option<u64> {
        self.by_id.values().map(|session| session.last_used_ms).max()
    }

    pub(super) fn knows(&self, session: u64) -> bool {
        self.by_id.contains_key(&session)
    }

    /// The sequence below which a known session has dropped its outcomes.
    pub(super) fn watermark(&self, session: u64) -> Option<u64> {
        Some(self.by_id.get(&session)?.watermark)
    }

    /// The bytes of all encoded sessions.
    pub(super) fn bytes(&self) -> usize {
        self.by_id.len() * SESSION_BYTES + self.result_bytes
    }

    /// The sessions whose id is at least `id`.
    pub(super) fn sessions_from(&self, id: u64) -> impl Iterator<Item = (u64, &Session)> {
        self.by_id.range(id..).map(|(id, session)| (*id, session))
    }

    /// Whether commands alone could have produced the table, without an import.
    pub(super) fn needs_no_import(&self) -> bool {
        self.by_id.len() <= SESSIONS_MAX
            && self.result_bytes <= RESULT_BYTES_MAX
            && self.by_id.values().all(|session| !session.is_closed)
    }

    /// Decides whether to apply a command, like [`super::Sessions::admit`]. The table may grow to `bytes_max`.
    pub(super) fn admit(
        &mut self,
        incoming: SessionRequest,
        now_ms: u64,
        may_evict: bool,
        bytes_max: usize,
    ) -> Result<(), Outcome> {
        let request = incoming.request;
        self.expire(request.session, now_ms);
        if request.session == 0 {
            return Ok(());
        }
        let mut admission = self.decide(incoming, now_ms, bytes_max);
        for _ in 0..EXPIRED_PER_COMMAND {
            if !may_evict || admission != Err(Outcome::SessionsFull) {
                break;
            }
            if !self.forget_idle(now_ms) {
                break;
            }
            admission = self.decide(incoming, now_ms, bytes_max);
        }
        admission?;
        let session = Session {
            last_used_ms: now_ms,
            listed_ms: now_ms,
            watermark: request.lowest_unacknowledged.max(1),
            results: BTreeMap::new(),
            is_closed: false,
        };
        if let Entry::Vacant(entry) = self.by_id.entry(request.session) {
            entry.insert(session);
            self.by_use.insert((now_ms, request.session));
        }
        Ok(())
    }

    pub(super) fn remembered(&self, request: RequestId, digest: u32) -> Option<Outcome> {
        let remembered = self.by_id.get(&request.session)?.results.get(&request.sequence)?;
        Some(remembered.outcome_for(digest))
    }

    pub(super) fn remember(&mut self, request: RequestId, remembered: Remembered) {
        let session = self.by_id.get_mut(&request.session).expect("an admitted command has a session");
        self.result_bytes += remembered.encoded_bytes();
        assert!(self.result_bytes <= RESULT_BYTES_MAX, "admission has checked the capacity");
        let earlier = session.results.insert(request.sequence, remembered);
        assert!(earlier.is_none(), "a remembered sequence is never applied again");
    }

    /// Decides whether to apply a command, without evicting or registering a session.
    fn decide(&mut self, incoming: SessionRequest, now_ms: u64, bytes_max: usize) -> Result<(), Outcome> {
        let admission = self
            .admit_known(incoming, now_ms)
            .unwrap_or_else(|| self.admit_unknown(incoming.request, now_ms));
        let fits = self.result_bytes + incoming.result_bytes <= RESULT_BYTES_MAX
            && self.bytes() + SESSION_BYTES + incoming.result_bytes <= bytes_max;
        match admission {
            Ok(()) if !fits => Err(Outcome::SessionsFull),
            admission => admission,
        }
    }

    /// Returns `None` if the session is unknown.
    fn admit_known(&mut self, incoming: SessionRequest, now_ms: u64) -> Option<Result<(), Outcome>> {
        let request = incoming.request;
        let session = self.by_id.get_mut(&request.session)?;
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
            return Some(Err(Outcome::SessionUnknown));
        }
        if let Some(remembered) = session.results.get(&request.sequence) {
            return Some(Err(remembered.outcome_for(incoming.digest)));
        }
        if session.is_closed {
            return Some(Err(Outcome::SessionUnknown));
        }
        if request.sequence - session.watermark >= SEQUENCE_WINDOW {
            return Some(Err(Outcome::SequenceOutOfWindow));
        }
        Some(Ok(()))
    }

    fn admit_unknown(&self, request: RequestId, now_ms: u64) -> Result<(), Outcome> {
        let until = request.register_until_ms;
        let may_register = until != 0 && now_ms <= until && until - now_ms <= REGISTER_WINDOW_MAX_MS;
        let watermark = request.lowest_unacknowledged.max(1);
        if !may_register || request.sequence < watermark {
            return Err(Outcome::SessionUnknown);
        }
        if request.sequence - watermark >= SEQUENCE_WINDOW {
            return Err(Outcome::SequenceOutOfWindow);
        }
        if self.by_id.len() >= SESSIONS_MAX {
            return Err(Outcome::SessionsFull);
        }
        Ok(())
    }

    /// Forgets a few expired sessions. The session `requested` is always among them if it has expired.
    pub(super) fn expire(&mut self, requested: u64, now_ms: u64) {
        for _ in 0..EXPIRED_PER_COMMAND {
            // If the oldest session has not expired, neither has the requested one.
            let Some(id) = self.longest_unused(SESSION_TTL_MS, now_ms) else { return };
            self.forget(id);
        }
        if self.by_id.get(&requested).is_some_and(|session| now_ms - session.last_used_ms > SESSION_TTL_MS) {
            self.forget(requested);
        }
    }

    /// Forgets the session that has been idle longest. Returns false if none is idle.
    pub(super) fn forget_idle(&mut self, now_ms: u64) -> bool {
        self.longest_unused(IDLE_MS, now_ms).map(|id| self.forget(id)).is_some()
    }

    /// The least recently used session, if it has been idle for more than `limit_ms`. The result is the same on every
    /// replica even if their `by_use` sets differ, because a session's time in `by_use` is never later than its last
    /// use.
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

    fn forget(&mut self, id: u64) -> Session {
        let session = self.by_id.remove(&id).expect("only known sessions are forgotten");
        self.by_use.remove(&(session.listed_ms, id));
        self.result_bytes -= session.result_bytes();
        session
    }

    /// Adds a session from another shard. If the table already has the session, merges the two: the result has the
    /// higher watermark, the later last use, and the outcomes of both.
    pub(super) fn unite(&mut self, id: u64, imported: Session) {
        let session = match self.by_id.contains_key(&id) {
            true => self.forget(id).united_with(imported),
            false => imported,
        };
        self.insert(id, session);
    }

    /// Closes the sessions with these ids, except those for which `stays_open` is true.
    pub(super) fn close(&mut self, ids: impl RangeBounds<u64>, stays_open: impl Fn(u64) -> bool) {
        self.by_id.range_mut(ids).for_each(|(id, session)| session.is_closed |= !stays_open(*id));
    }

    fn insert(&mut self, id: u64, session: Session) {
        self.result_bytes += session.result_bytes();
        self.by_use.insert((session.listed_ms, id));
        self.by_id.insert(id, session);
    }

    /// Appends the table: a count (u32), then the sessions by ascending id.
    ///
    /// A session is `id u64, last used u64, watermark u64, outcomes u32` (bit 31: closed), then its outcomes by
    /// ascending sequence. An outcome is `sequence u64, kind u8`, then the fields of its kind:
    ///
    /// - 1 (applied): `version u64, operations u16`, then one flag byte for each operation (bit 0: the key existed, bit
    ///   1: it was changed, bit 2: its `sum i64` follows).
    /// - 2 (condition failed): `operation u16, current version u64`.
    /// - 5 (add failed): `operation u16, error code u8`.
    /// - 6 (patch failed): `operation u16, error u8` (see `PatchError`).
    /// - 3, 4, 7 and 8: the write's digest (u32), then the fields of kind 1, 2, 5 and 6 respectively.
    ///
    /// Only adds produce bit 2 and kinds 5 and 7. Only patches produce kinds 6 and 8.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(self.by_id.len() as u32);
        for (id, session) in &self.by_id {
            out.put_u64_le(*id);
            session.encode(out, session.results.range(..));
        }
    }

    /// Reads what [`Table::encode`] wrote, from the front of `reader`.
    pub(super) fn decode(reader: &mut ByteReader<'_>, now_ms: u64) -> Result<Self, MachineError> {
        let (mut table, mut id_before) = (Self::default(), 0);
        for _ in 0..reader.u32().ok_or(TRUNCATED)? {
            let id = reader.u64().ok_or(TRUNCATED)?;
            if id <= id_before {
                return Err(MachineError("session ids are not positive and increasing"));
            }
            id_before = id;
            table.insert(id, Session::decode(reader, now_ms)?);
        }
        Ok(table)
    }
}

/// Ignores `by_use`, which is not part of the replicated state.
impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

impl Eq for Table {}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        (self.last_used_ms, self.watermark, self.is_closed, &self.results)
            == (other.last_used_ms, other.watermark, other.is_closed, &other.results)
    }
}

impl Eq for Session {}

impl Session {
    pub(super) fn results(&self) -> &BTreeMap<u64, Remembered> {
        &self.results
    }

    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    fn result_bytes(&self) -> usize {
        self.results.values().map(Remembered::encoded_bytes).sum()
    }

    fn united_with(mut self, other: Self) -> Self {
        self.last_used_ms = self.last_used_ms.max(other.last_used_ms);
        self.watermark = self.watermark.max(other.watermark);
        self.is_closed |= other.is_closed;
        for (sequence, remembered) in other.results {
            match self.results.entry(sequence) {
                Entry::Vacant(entry) => _ = entry.insert(remembered),
                Entry::Occupied(entry) if *entry.get() == remembered => {}
                // The client used one id for two different writes. Neither write may get the other's outcome, or be
                // applied again.
                Entry::Occupied(entry) => {
                    entry.remove();
                    self.is_closed = true;
                }
            }
        }
        self.results = self.results.split_off(&self.watermark);
        self
    }

    /// Appends the session without its id, and with only these of its outcomes.
    pub(super) fn encode<'a>(
        &self,
        out: &mut BytesMut,
        results: impl Iterator<Item = (&'a u64, &'a Remembered)> + Clone,
    ) {
        out.put_u64_le(self.last_used_ms);
        out.put_u64_le(self.watermark);
        out.put_u32_le(results.clone().count() as u32 | if self.is_closed { CLOSED } else { 0 });
        for (sequence, remembered) in results {
            out.put_u64_le(*sequence);
            remembered.encode(out);
        }
    }

    pub(super) fn decode(reader: &mut ByteReader<'_>, now_ms: u64) -> Result<Self, MachineError> {
        let last_used_ms = reader.u64().ok_or(TRUNCATED)?;
        if last_used_ms > now_ms {
            return Err(MachineError("a session was used after the machine's log time"));
        }
        let watermark = reader.u64().ok_or(TRUNCATED)?;
        if watermark == 0 {
            return Err(MachineError("a watermark is zero"));
        }
        let mut results = BTreeMap::new();
        let (mut lowest, count) = (watermark, reader.u32().ok_or(TRUNCATED)?);
        for _ in 0..count & !CLOSED {
            let sequence = reader.u64().ok_or(TRUNCATED)?;
            if sequence < lowest || sequence - watermark >= SEQUENCE_WINDOW {
                return Err(MachineError("stored sequence numbers are not increasing within the window"));
            }
            lowest = sequence.saturating_add(1);
            if results.insert(sequence, Remembered::decode(reader)?).is_some() {
                return Err(MachineError("a sequence number is stored twice"));
            }
        }
        Ok(Self { last_used_ms, listed_ms: last_used_ms, watermark, results, is_closed: count & CLOSED != 0 })
    }
}
