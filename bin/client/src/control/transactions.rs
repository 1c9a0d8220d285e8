//! `kritactl locks`, and the list of transactions that `kritactl shard recover` may leave half applied.

use clap::Args;
use kritaclient::blocking::Client;
use kritaclient::v1::{ListLocksReply, LockInfo, LockKind};
use serde_json::{Value, json};

use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Printer, shown, with_bytes};

/// The maximum number of locks that `shard recover` examines.
const RECOVERY_LOCKS_MAX: u32 = 1_000;

const HALF_APPLIED: &str = "warning: recovery can leave a transaction half applied: its writes are lost on a \
                            recovered shard but remain on the others; check your application's invariants afterwards";

/// List the oldest locks that transactions hold.
#[derive(Args, Debug)]
#[command(after_help = "\
Each line shows the locks of one transaction on one shard, with its first key if the token may read it. A lock that is \
more than a few seconds old usually waits for a coordinator shard that has no quorum. Exits with 10 if a shard did not \
respond.

Examples:
  kritactl locks
  kritactl locks --limit 100 -o table")]
pub struct LocksArguments {
    /// List at most this many.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}

/// Lists locks, oldest first.
pub(super) fn locks(target: &Target, arguments: &LocksArguments, print: &mut Printer<'_>) -> Result {
    let ListLocksReply { locks, unreachable_shards, truncated } =
        target.client()?.list_locks(arguments.limit, None)?;
    if locks.is_empty() && unreachable_shards.is_empty() {
        let nothing = "no transaction holds a lock";
        return print.line(nothing, json!({ "locks": 0, "reason": nothing }));
    }
    for lock in &locks {
        print.item(|out| writeln!(out, "{}", line(lock)), || value(lock))?;
    }
    print.end_list()?;
    if truncated {
        note::say("note: younger locks were omitted; raise --limit to list more");
    }
    if unreachable_shards.is_empty() {
        return Ok(());
    }
    note::say(format_args!(
        "warning: cannot list the locks of {}: no leader responded",
        shards(&unreachable_shards)
    ));
    Err(Failure::Unhealthy)
}

/// Warns that recovering the shards in `recovered` can leave transactions half applied, and lists the unfinished
/// transactions that involve those shards. Call this before the recovery, because the recovery lets them finish.
pub(super) fn warn_of_half_applied(client: &Client, recovered: &[u32], shard_count: usize) {
    note::say(HALF_APPLIED);
    if recovered.len() == shard_count {
        return note::say("warning: cannot list the affected transactions: no shard has a quorum");
    }
    // Send a single request for all shards, because each request waits for the shards that have no leader.
    let involving = if let [shard] = recovered { Some(*shard) } else { None };
    let reply = match client.list_locks(RECOVERY_LOCKS_MAX, involving) {
        Ok(reply) => reply,
        // A failed listing, as on a cluster of an older release, must not stop the recovery.
        Err(error) => {
            return note::say(format_args!("warning: cannot list the affected transactions: {error}"));
        }
    };
    let affected: Vec<&LockInfo> =
        reply.locks.iter().filter(|lock| may_be_half_applied(lock, recovered)).collect();
    for lock in &affected {
        note::say(format_args!("may be half applied: {}", line(lock)));
    }
    let listed = if affected.is_empty() {
        "no unfinished transaction was found"
    } else {
        "this list may be incomplete"
    };
    note::say(format_args!(
        "note: {listed}; a transaction that has finished on the other shards leaves no record"
    ));
    if reply.truncated {
        note::say(format_args!("note: only the oldest {RECOVERY_LOCKS_MAX} locks were examined"));
    }
}

/// Whether a recovered shard may have lost the transaction's commit decision, or the writes that the shard had
/// prepared.
fn may_be_half_applied(lock: &LockInfo, recovered: &[u32]) -> bool {
    match lock.kind() {
        LockKind::Write => recovered.contains(&lock.coordinator_shard),
        LockKind::Committed => lock.participants.iter().any(|shard| recovered.contains(shard)),
        LockKind::Unspecified
        | LockKind::Read
        | LockKind::Range
        | LockKind::Snapshot
        | LockKind::ForUpdate => false,
    }
}

fn kind_name(lock: &LockInfo) -> &'static str {
    match lock.kind() {
        LockKind::Unspecified => "unknown",
        LockKind::Write => "write",
        LockKind::Read => "read",
        LockKind::Range => "range",
        LockKind::Snapshot => "snapshot",
        LockKind::ForUpdate => "for-update",
        LockKind::Committed => "committed",
    }
}

fn coordinator(lock: &LockInfo) -> Option<u32> {
    Some(lock.coordinator_shard).filter(|shard| *shard != 0)
}

pub(super) fn shards(numbers: &[u32]) -> String {
    let numbers: Vec<String> = numbers.iter().map(u32::to_string).collect();
    format!("{} {}", if numbers.len() == 1 { "shard" } else { "shards" }, numbers.join(", "))
}

fn line(lock: &LockInfo) -> String {
    let mut parts = vec![
        format!("{:.1} s", lock.age_ms as f64 / 1_000.0),
        kind_name(lock).to_owned(),
        format!("shard {}", lock.shard),
        format!("transaction {:016x}", lock.transaction),
    ];
    parts.extend(coordinator(lock).map(|shard| format!("coordinator shard {shard}")));
    parts.extend(lock.key.as_ref().map(|key| format!("key {}", shown(key))));
    parts.extend((lock.keys > 1).then(|| format!("{} keys", lock.keys)));
    parts.extend((lock.waiters > 0).then(|| format!("{} waiting", lock.waiters)));
    parts.extend(
        (!lock.participants.is_empty()).then(|| format!("participants: {}", shards(&lock.participants))),
    );
    parts.join("  ")
}

fn value(lock: &LockInfo) -> Value {
    let value = json!({
        "age_ms": lock.age_ms, "kind": kind_name(lock), "shard": lock.shard,
        "transaction": format!("{:016x}", lock.transaction), "coordinator_shard": coordinator(lock),
        "keys": lock.keys, "waiters": lock.waiters, "participants": lock.participants,
    });
    lock.key.iter().fold(value, |value, key| with_bytes(value, "key", key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(kind: LockKind, coordinator_shard: u32, participants: &[u32]) -> LockInfo {
        let participants = participants.to_vec();
        LockInfo { shard: 2, kind: kind as i32, coordinator_shard, participants, ..Default::default() }
    }

    #[test]
    fn only_writes_that_involve_a_recovered_shard_may_be_half_applied() {
        for (lock, expected) in [
            (lock(LockKind::Write, 7, &[]), true),
            (lock(LockKind::Write, 3, &[]), false),
            (lock(LockKind::Committed, 2, &[3, 7]), true),
            (lock(LockKind::Committed, 2, &[3]), false),
            (lock(LockKind::Read, 7, &[]), false),
        ] {
            assert_eq!(may_be_half_applied(&lock, &[7, 8]), expected, "{lock:?}");
        }
    }

    #[test]
    fn lock_listing_shows_age_coordinator_and_key() {
        let (key, transaction) = (Some("balance/\n".into()), 0xab);
        let lock = LockInfo {
            key,
            transaction,
            age_ms: 61_500,
            keys: 2,
            waiters: 3,
            ..lock(LockKind::Write, 7, &[])
        };
        assert_eq!(
            line(&lock),
            "61.5 s  write  shard 2  transaction 00000000000000ab  coordinator shard 7  key balance/\\n  2 keys  \
             3 waiting"
        );
    }

    #[test]
    fn lock_listing_omits_a_hidden_key_and_a_missing_coordinator() {
        let lock = lock(LockKind::ForUpdate, 0, &[]);
        assert_eq!(line(&lock), "0.0 s  for-update  shard 2  transaction 0000000000000000");
        assert_eq!((value(&lock).get("key"), &value(&lock)["coordinator_shard"]), (None, &Value::Null));
    }
}
