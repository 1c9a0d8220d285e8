//! Remembers which keys were fenced recently, so that a write with an older clearance can be rejected.

use std::collections::{BTreeSet, VecDeque};

use bytes::{BufMut, BytesMut};
use krita_proto::ordering::CollectTree as _;
use twox_hash::XxHash3_64;

use crate::command::{CommandError, Reader};

/// The most fences that are remembered one by one.
pub(super) const FENCES_MAX: usize = 1024;

pub(super) const ENCODED_BYTES_MAX: usize = 8 + 2 + FENCES_MAX * 2 * 8;

/// The fences of one shard. It may report a key that was not fenced, which costs only a retry.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Fences {
    /// Every key counts as fenced at this version.
    floor: u64,
    /// The version and the key's hash of the latest fences, oldest first.
    recent: VecDeque<(u64, u64)>,
}

impl Fences {
    pub(super) fn add(&mut self, version: u64, key: &[u8]) {
        if self.recent.len() == FENCES_MAX
            && let Some((oldest, _)) = self.recent.pop_front()
        {
            self.floor = self.floor.max(oldest);
        }
        self.recent.push_back((version, XxHash3_64::oneshot(key)));
    }

    pub(super) fn add_all(&mut self, version: u64) {
        *self = Self { floor: version, recent: VecDeque::new() };
    }

    /// Returns a test of whether a key was fenced after the version `since`.
    pub(super) fn after(&self, since: u64) -> impl Fn(&[u8]) -> bool + use<> {
        let later = self.recent.iter().rev().take_while(|(version, _)| *version > since);
        let (hashes, is_all): (BTreeSet<u64>, bool) =
            (later.map(|(_, hash)| *hash).collect_tree(), self.floor > since);
        move |key: &[u8]| is_all || hashes.contains(&XxHash3_64::oneshot(key))
    }

    /// Like [`Self::after`], for one key.
    pub(super) fn has_after(&self, since: u64, key: &[u8]) -> bool {
        let mut later = self.recent.iter().rev().take_while(|(version, _)| *version > since);
        let wanted = XxHash3_64::oneshot(key);
        self.floor > since || later.any(|(_, hash)| *hash == wanted)
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.floor);
        out.put_u16_le(self.recent.len() as u16);
        for (version, hash) in &self.recent {
            out.put_u64_le(*version);
            out.put_u64_le(*hash);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let mut fences = Self { floor: reader.u64("version of all fences")?, recent: VecDeque::new() };
        for _ in 0..reader.u16("number of fences")? {
            fences.recent.push_back((reader.u64("fence's version")?, reader.u64("fence's key")?));
        }
        if fences.recent.len() <= FENCES_MAX { Ok(fences) } else { Err(CommandError::InvalidUniqueStep) }
    }
}
