//! Lets the steps that a leader proposes in one round share a log entry. Owned by the replica.
//!
//! The first step is an ordinary entry. Later ones are added to it until Raft hands it out, or another entry follows
//! it. Every step is thus in the log from its proposal on, where all code that inspects unapplied entries finds it.

use krita_node_machine::command::{WriteCommand, share_entry};
use krita_node_machine::idempotency_records::RecordKey;
use krita_node_request::raft_wire::Payload;
use krita_raft::{Index, Raft, Term};

/// The most commands and operations in one entry, including omitted ones. A replica reads all their keys at once.
const ITEMS_MAX: usize = 256;

/// What a command needs in a shared entry.
pub(super) struct Share {
    items: usize,
    records: Vec<RecordKey>,
}

/// The last entry that a shareable step has begun.
pub(super) struct OpenEntry {
    at: (Term, Index),
    commands: u16,
    used: Share,
}

impl Share {
    /// `None` if the command needs its own entry. It must still have all its writes.
    pub(super) fn of(command: &WriteCommand, value_bytes_max: usize) -> Option<Self> {
        let share = || Self { items: 1 + command.operations().len(), records: command.record_keys() };
        command.may_share_entry(value_bytes_max).then(share)
    }
}

impl OpenEntry {
    pub(super) fn new(at: (Term, Index), first: Share) -> Self {
        Self { at, commands: 1, used: first }
    }

    /// Adds an encoded command, if the entry can still take it. Returns the entry, and the command's position in it.
    pub(super) fn join(
        &mut self,
        raft: &mut Raft<Payload>,
        share: &Share,
        command: &[u8],
    ) -> Option<((Term, Index), u16)> {
        let fits = self.used.items + share.items <= ITEMS_MAX
            && !share.records.iter().any(|record| self.used.records.contains(record));
        if !fits || !raft.amend(self.at, |entry| share_entry(&entry.0, command).map(Payload)) {
            return None;
        }
        self.used.items += share.items;
        self.used.records.extend(&share.records);
        self.commands += 1;
        Some((self.at, self.commands - 1))
    }
}
