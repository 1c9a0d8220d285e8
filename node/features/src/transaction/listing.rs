//! Lists the locks of one shard, for operators.

use std::cmp::Reverse;
use std::time::Duration;

use krita_node_machine::command::step::{Step, TransactionId};
use krita_node_machine::command::{Action, WriteCommand};
use krita_proto::ordering::SortCold as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, LockKind};

use crate::transaction::host::{ResolverHost, Shard};
use crate::transaction::lock_manager::LockManager;
use crate::transaction::lock_queue::{Mode, WantedLocks};
use crate::transaction::resolver::Resolver;

/// The most rows that one shard returns.
const ROWS_MAX: usize = 1_000;

/// The oldest locks and unfinished commits of a shard.
pub(super) fn list_locks<H: ResolverHost>(
    host: &H,
    locks: &LockManager<H>,
    resolver: &Resolver<H>,
    shard: &dyn Shard,
    limit: usize,
) -> Vec<v1::LockInfo> {
    let (number, known) = (ShardNumber(shard.served_by().shard), shard.machine().transactions());
    let row_of = |id: &TransactionId, kind: LockKind| v1::LockInfo {
        coordinator_shard: id.coordinator.0,
        ..row(number, kind, id.number, resolver.age(number, id))
    };
    let mut rows: Vec<(v1::LockInfo, WantedLocks)> = Vec::new();
    for (id, command) in known.prepared_commands() {
        let (kind, claims) = describe(command);
        rows.push((row_of(&id, kind), claims));
    }
    for (id, participants) in known.decided() {
        rows.push((
            v1::LockInfo {
                participants: participants.iter().map(|shard| shard.0).collect(),
                ..row_of(&id, LockKind::Committed)
            },
            WantedLocks::default(),
        ));
    }
    locks.with_queue(number, |queue| {
        for (owner, since, claims) in queue.leases() {
            rows.push((row(number, LockKind::ForUpdate, owner.id, host.now().since(since)), claims.clone()));
        }
    });
    rows.sort_cold_by_key(|(row, _)| Reverse(row.age_ms));
    rows.truncate(limit.min(ROWS_MAX));
    let complete = |(row, claims): (v1::LockInfo, WantedLocks)| {
        let written = claims.keys.iter().find(|(_, mode)| matches!(mode, Mode::Write | Mode::Exclusive));
        let key = written.or(claims.keys.first()).map(|(key, _)| key.clone());
        let waiters = locks.with_queue(number, |queue| queue.waiters_for(&claims)).unwrap_or(0);
        v1::LockInfo { key, keys: claims.keys.len() as u32, waiters: waiters as u32, ..row }
    };
    rows.into_iter().map(complete).collect()
}

fn row(shard: ShardNumber, kind: LockKind, transaction: u64, age: Duration) -> v1::LockInfo {
    v1::LockInfo {
        shard: shard.0,
        kind: kind as i32,
        transaction,
        age_ms: age.as_millis() as u64,
        ..v1::LockInfo::default()
    }
}

/// Returns the strongest kind of lock that a prepare command holds, and the keys and ranges that it has locked.
fn describe(command: &WriteCommand) -> (LockKind, WantedLocks) {
    let mode = |action: &Action| if *action == Action::Check { Mode::Read } else { Mode::Write };
    let keys: Vec<_> = command
        .operations()
        .iter()
        .map(|operation| (operation.key.clone(), mode(&operation.action)))
        .collect();
    let (kind, ranges) = match command.step() {
        Some(Step::Freeze(_)) => (LockKind::Snapshot, vec![Default::default()]),
        Some(Step::PrepareRanges { ranges, .. }) => (LockKind::Range, ranges.clone()),
        _ => (LockKind::Read, Vec::new()),
    };
    let kind = if keys.iter().any(|(_, mode)| *mode == Mode::Write) { LockKind::Write } else { kind };
    (
        kind,
        WantedLocks {
            keys,
            ranges: ranges.into_iter().map(|range| (range, Mode::Read)).collect(),
            ..WantedLocks::default()
        },
    )
}
