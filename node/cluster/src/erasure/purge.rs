//! The first step of an erasure: removes the traces of deletes from the state of the shards that one core leads.
//!
//! The order matters. Transactions and expiry delete keys, which leaves deadline items, claims and history behind.
//! Stale index entries need no step, because each replica's next checkpoint removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_engine::{ShardId, Space, Store};
use krita_node_failure::Failure;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{DueKey, Sweep};
use krita_node_machine::expiry::{Queue, parse_queue_item, queue_item};
use krita_node_machine::spaces::HISTORY;
use krita_node_machine::unique::Verification;
use krita_node_machine::versions::VERSIONS_PER_MS;
use krita_node_machine::{Machine, Outcome};
use krita_node_metadata::META_SHARD;
use krita_node_shard::handles::leader_handle::{LeaderTerm, deposed};
use krita_node_shard::replica::reads::read_failure;
use krita_proto::keys::successor;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;

use crate::erasure::{Eraser, ErasureHost};

const SHARDS_AT_ONCE: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(5);

/// The size of one page of deadline items.
const PAGE_ITEMS: usize = 256;
const PAGE_BYTES: usize = 64 << 10;

/// Bounds the keys of feeds and watches that one core reports.
const WATCHED_BYTES_MAX: usize = 32 << 10;

/// How long watchers have to read the history before it is dropped.
const WATCHER_GRACE: Duration = Duration::from_secs(3);

/// A range delete records its event after it has replied, usually within this time.
const EVENT_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn run(eraser: &Eraser, host: &impl ErasureHost, step: &v1::ErasureStep) {
    let done: BTreeSet<u32> = step.purged.iter().map(|it| it.shard).collect_tree();
    let purges: Vec<Purge<'_>> = {
        let serving = eraser.replicas.serving();
        let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
        let led = replicas.filter(|replica| replica.is_leader() && !done.contains(&replica.shard().0));
        led.map(|it| Purge {
            eraser,
            leader: eraser.leader.term_of(it),
            store: it.store().clone(),
            shard: it.engine_shard(),
        })
        .collect()
    };
    eraser.status.borrow_mut().shards_total = purges.len() as u32;
    stream::iter(purges)
        .for_each_concurrent(SHARDS_AT_ONCE, |purge| async move {
            match purge.run(host, step).await {
                Ok(purged) => eraser.status.borrow_mut().purged.push(purged),
                Err(failure) => eraser.report(format!("shard {}: {}", purge.shard.0, failure.message)),
            }
            eraser.status.borrow_mut().shards_done += 1;
        })
        .await;
}

/// The purge of one shard, within one term.
struct Purge<'a> {
    eraser: &'a Eraser,
    leader: LeaderTerm,
    store: Store,
    shard: ShardId,
}

impl Purge<'_> {
    async fn run(&self, host: &impl ErasureHost, step: &v1::ErasureStep) -> Result<v1::PurgedShard, Failure> {
        self.eraser.check()?;
        let at_ms = self.eraser.leader.stamp().clock_ms;
        let purged = v1::PurgedShard { shard: self.shard.0, at_ms, ..Default::default() };
        self.barrier().await?;
        if self.leader.shard() == META_SHARD {
            let index = self.erase_event_prefixes(host).await?;
            let state = self.leader.inspect(|it| it.machine().meta_state().cloned())?.ok_or_else(deposed)?;
            let has_unlisted_watches =
                !self.list_watched(state.feeds().iter().map(|feed| feed.prefix.clone()));
            return Ok(v1::PurgedShard { index, has_unlisted_watches, ..purged });
        }
        if step.index_only {
            let index = self.leader.inspect(|replica| replica.applied().0)?;
            return Ok(v1::PurgedShard { index, ..purged });
        }
        self.await_background_work().await?;
        if self.inspect(Machine::has_deadlines)? {
            self.await_expiry().await?;
            for queue in Queue::ALL {
                self.remove_orphans(queue).await?;
            }
            // A sweep may meanwhile have made an orphan its queue's floor.
            self.await_expiry().await?;
        }
        host.purge_claims(&self.leader, || self.eraser.check()).await?;
        let history_ms = if step.drop_history {
            self.drop_history().await?;
            None
        } else {
            self.first_number(HISTORY).await?.map(|version| at_ms.min(version / VERSIONS_PER_MS))
        };
        self.barrier().await?;
        let index = self.leader.inspect(|replica| replica.applied().0)?;
        let has_unlisted_watches =
            !self.list_watched(self.inspect(|machine| machine.history().watched_keys())?);
        Ok(v1::PurgedShard { shard: self.shard.0, index, at_ms, history_ms, has_unlisted_watches })
    }

    /// Adds keys to the step's result, and returns whether all fit. They cannot be removed without breaking cursors, so
    /// the client checks that they reveal no deleted key.
    fn list_watched(&self, keys: impl IntoIterator<Item = Bytes>) -> bool {
        let mut status = self.eraser.status.borrow_mut();
        let mut bytes: usize = status.watched.iter().map(Bytes::len).sum();
        for key in keys.into_iter().filter(|key| !key.is_empty()) {
            let Err(position) = status.watched.binary_search(&key) else { continue };
            bytes += key.len();
            if bytes > WATCHED_BYTES_MAX {
                return false;
            }
            status.watched.insert(position, key);
        }
        true
    }

    /// Returns the index of the last command of shard 0.
    async fn erase_event_prefixes(&self, host: &impl ErasureHost) -> Result<u64, Failure> {
        self.eraser.runtime.sleep(EVENT_DELAY).await;
        let state = || self.leader.inspect(|it| it.machine().meta_state().cloned())?.ok_or_else(deposed);
        self.barrier().await?;
        if state()?.has_deleted_prefixes() {
            let erase = v1::MetaRangeDeletion { erase_prefixes: true, ..Default::default() };
            let change = Some(v1::cluster_change::Change::RangeDeleted(erase));
            host.send_request(&v1::ClusterChange { change, timeout_ms: 0, id: None }).await?;
            self.barrier().await?;
        }
        Ok(state()?.applied_index())
    }

    /// Waits for the transactions that are prepared now, and for the cleanup after transfers and dropped indexes.
    async fn await_background_work(&self) -> Result<(), Failure> {
        let prepared: Vec<_> = self.inspect(|machine| machine.transactions().prepared().collect())?;
        let is_dropped =
            |id| self.eraser.meta.state().as_ref().is_some_and(|it| it.indexes().has_dropped(id));
        let obstacle = |machine: &Machine| {
            let ownership = machine.ownership();
            let indexes = machine.indexes();
            let text = if prepared.iter().any(|id| machine.transactions().is_prepared(id)) {
                "a transaction has not finished"
            } else if ownership.stage().moving_range().is_some()
                || ownership.leftovers().is_some()
                || (!ownership.is_plain() && ownership.range().is_none())
            {
                "a split or merge has not finished"
            } else if !indexes.dropped().is_empty()
                || indexes.live().iter().any(|index| is_dropped(index.definition.id))
                || (!indexes.live().is_empty()
                    && (!indexes.is_cleaned_by_checkpoints() || indexes.needs_sweep()))
            {
                "obsolete index entries are still being removed"
            } else if machine
                .unique()
                .all()
                .iter()
                .any(|it| matches!(it.verification, Verification::Failed(_)))
            {
                "a unique index has failed, and lists its duplicate keys; drop it"
            } else {
                return None;
            };
            Some(text.to_owned())
        };
        self.eraser.wait_out(|| self.inspect(obstacle)).await
    }

    /// Waits until the sweeper has deleted what has expired by now. It leaves the last key as the floor of its queue,
    /// so this then raises the floor to a bare time.
    async fn await_expiry(&self) -> Result<(), Failure> {
        self.sweep(Sweep::default()).await?;
        let now_ms = self.inspect(Machine::log_time_ms)?;
        for queue in Queue::ALL {
            let mut progress_at = self.eraser.runtime.now();
            let mut seen_ms = 0;
            while let Some(at_ms) = self.first_number(queue.space()).await?.filter(|at_ms| *at_ms <= now_ms) {
                if std::mem::replace(&mut seen_ms, at_ms) != at_ms {
                    progress_at = self.eraser.runtime.now();
                }
                self.eraser.pause(progress_at, "expired keys are not deleted yet").await?;
            }
            // This removes no item, because new ones are inserted above the log time.
            self.sweep(Sweep { queue, below: queue_item(now_ms + 1, &[]), ..Sweep::default() }).await?;
        }
        Ok(())
    }

    /// Removes the items whose keys no longer exist. A blind put leaves those behind until their deadline.
    async fn remove_orphans(&self, queue: Queue) -> Result<(), Failure> {
        let mut start = Bytes::new();
        loop {
            let page = self.page(queue.space(), &start, PAGE_ITEMS).await?;
            // A sweep names each key once, so the page ends before a key repeats.
            let mut items = BTreeMap::new();
            for (item, _) in &page {
                let (at_ms, key) =
                    parse_queue_item(item).ok_or_else(|| Failure::unavailable("a deadline is malformed"))?;
                if *items.entry(key).or_insert(at_ms) != at_ms {
                    break;
                }
                start = successor(item);
            }
            if items.is_empty() {
                return Ok(());
            }
            let keys: Vec<&[u8]> = items.keys().map(|key| &key[..]).collect();
            let slots = self.store.get_many(self.shard, &keys).await.map_err(|error| read_failure(&error))?;
            let orphans = items.into_iter().zip(slots).filter(|(_, slot)| slot.is_none());
            let (keys, orphans_ms): (Vec<_>, Vec<_>) =
                orphans.map(|((key, at_ms), _)| (DueKey { key, remaining_ms: 0 }, at_ms)).unzip();
            if !keys.is_empty() {
                self.sweep(Sweep { queue, keys, orphans_ms, ..Sweep::default() }).await?;
            }
            self.eraser.runtime.pause().await;
        }
    }

    /// Drops the changes that are recorded now, once a continuous backup has them.
    async fn drop_history(&self) -> Result<(), Failure> {
        let newest = self.inspect(|machine| machine.history().buckets().newest())?;
        if newest == 0 {
            return Ok(());
        }
        self.eraser.runtime.sleep(WATCHER_GRACE).await;
        let unarchived = || {
            let archive = self.eraser.meta.state().as_ref().and_then(|state| state.archive.state());
            let is_behind = archive.is_some_and(|it| it.recovery_point_ms <= newest / VERSIONS_PER_MS);
            Ok(is_behind.then(|| "the continuous backup has not archived the change history yet".to_owned()))
        };
        self.eraser.wait_out(unarchived).await?;
        let trim = Step::History(HistoryStep::Trim(newest));
        match self.leader.commit(trim, Vec::new(), self.eraser.runtime.now() + TIMEOUT).await? {
            Outcome::Finished => Ok(()),
            _ => Err(Failure::unavailable("the change history was not dropped")),
        }
    }

    async fn sweep(&self, sweep: Sweep) -> Result<(), Failure> {
        let since = self.eraser.runtime.now();
        loop {
            let deadline = self.eraser.runtime.now() + TIMEOUT;
            if let Outcome::Applied(_) =
                self.leader.commit(Step::Expire(sweep.clone()), Vec::new(), deadline).await?
            {
                return Ok(());
            }
            self.eraser.pause(since, "the shard is locked").await?;
        }
    }

    /// The time or version with which the first key of a queue begins.
    async fn first_number(&self, space: Space) -> Result<Option<u64>, Failure> {
        let page = self.page(space, &[], 1).await?;
        Ok(page.first().map(|(key, _)| key.first_chunk().copied().map_or(0, u64::from_be_bytes)))
    }

    async fn page(&self, space: Space, start: &[u8], items: usize) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        self.eraser.check()?;
        self.inspect(|_| ())?;
        let page = self.store.scan_space(self.shard, space, start, None, items, PAGE_BYTES).await;
        page.map_err(|error| read_failure(&error))
    }

    async fn barrier(&self) -> Result<(), Failure> {
        let now = self.eraser.runtime.now();
        self.eraser.replicas.barrier(self.leader.shard(), now, now + TIMEOUT).await.map(drop)
    }

    fn inspect<T>(&self, read: impl FnOnce(&Machine) -> T) -> Result<T, Failure> {
        self.leader.inspect(|replica| replica.led_machine().map(read))?.ok_or_else(deposed)
    }
}
