//! Keeps the tallies of the shards that one core leads up to date: resolves their recent writes, and continues their
//! scans. `krita_node_shard::replica::usage` has the state.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Direction, PinnedView, ScanRange, Slot};
use krita_node_failure::Failure;
use krita_node_metadata::Quotas;
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::leader_handle::{LeaderTerm, deposed};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::replica::usage::{Usage, Window};
use krita_proto::keys::{prefix_end, successor};
use krita_runtime::{Instant, Runtime, TaskClass};

/// The pause between two passes, and that while the cluster has no quota.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// A failure restarts its scan, possibly forever. So for this long after one, scans pause between passes too.
const CAUTION_PERIOD: Duration = Duration::from_secs(600);

/// The most pages that one pass scans, on all shards together. Recent writes wait for the next pass meanwhile.
const PAGES_PER_PASS: usize = 64;

/// The most keys that are scanned or looked up before other tasks get their turn.
const PAGE_KEYS_MAX: usize = 256;

/// The most keys that one pass scans.
#[cfg(test)]
pub(super) const KEYS_PER_PASS: usize = PAGES_PER_PASS * PAGE_KEYS_MAX;

pub struct Meter {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    cautious_until: Cell<Instant>,
}

impl Meter {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            cautious_until: Cell::default(),
        }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            let quotas = self.meta.state().as_ref().map(|state| state.quotas.clone()).unwrap_or_default();
            let is_scanning = self.pass(&quotas).await == PAGES_PER_PASS;
            if is_scanning && self.runtime.now() >= self.cautious_until.get() {
                continue;
            }
            self.runtime.sleep(if quotas.all().is_empty() { IDLE_INTERVAL } else { PASS_INTERVAL }).await;
        }
    }

    /// Visits each shard that has work. Returns how many pages it has scanned, or the limit if its time ran out.
    pub(super) async fn pass(&self, quotas: &Quotas) -> usize {
        let terms: Vec<LeaderTerm> = {
            let serving = self.replicas.serving();
            let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
            replicas.filter(|it| it.needs_metering(quotas)).map(|it| self.leader.term_of(it)).collect()
        };
        let mut pages_left = PAGES_PER_PASS;
        let scan_until = self.runtime.now() + PASS_INTERVAL;
        for term in terms {
            let measured = self.measure(&term, quotas, &mut pages_left, scan_until).await;
            self.runtime.set_class(TaskClass::Foreground);
            term.record_attempt("measure quotas", measured.as_ref().err());
            if let Err(failure) = measured {
                tracing::debug!(shard = term.shard().0, reason = failure.message, "cannot measure quotas");
                if with_usage(&term, Usage::invalidate).is_ok() {
                    self.cautious_until.set(self.runtime.now() + CAUTION_PERIOD);
                }
            }
        }
        PAGES_PER_PASS - pages_left
    }

    async fn measure(
        &self,
        term: &LeaderTerm,
        quotas: &Quotas,
        pages_left: &mut usize,
        scan_until: Instant,
    ) -> Result<(), Failure> {
        // Nothing is awaited between taking the window and pinning the view, so the view ends with the window.
        let source = term.inspect(|replica| replica.source().clone())?;
        let owned = source.owned.current();
        let window = with_usage(term, |usage| usage.begin_pass(quotas, owned.range()))?;
        let view = source.store.pinned(source.shard).map_err(|error| read_failure(&error))?;
        if let Some(window) = window {
            self.resolve(term, window).await?;
        }
        while *pages_left > 0
            && let Some((at, start)) = with_usage(term, |usage| usage.next_scan())?
        {
            // Only scans can wait: a tenant exceeds its quota by the writes that are not resolved yet.
            self.runtime.set_class(TaskClass::Background);
            *pages_left -= 1;
            let (items, next) = page(&view, &start, &quotas.all()[at].prefix).await?;
            let sizes =
                items.iter().filter(|(key, _)| owned.owns_key(key)).map(|(key, slot)| size_of_key(key, slot));
            with_usage(term, |usage| usage.add_page(at, sizes.sum(), next))?;
            self.runtime.pause().await;
            // On a busy core, the remaining pages would delay the enforcement of every quota.
            if self.runtime.now() >= scan_until {
                *pages_left = 0;
            }
        }
        Ok(())
    }

    /// Counts the difference between the new and the earlier size of each written key.
    async fn resolve(&self, term: &LeaderTerm, window: Window) -> Result<(), Failure> {
        let (keys, sizes): (Vec<Bytes>, Vec<u64>) = window.sizes.into_iter().unzip();
        for (keys, sizes) in keys.chunks(PAGE_KEYS_MAX).zip(sizes.chunks(PAGE_KEYS_MAX)) {
            let slots = window.before.get_many(keys).await.map_err(|error| read_failure(&error))?;
            with_usage(term, |usage| {
                for ((key, size), slot) in keys.iter().zip(sizes).zip(slots) {
                    let earlier = slot.map_or(0, |slot| size_of_key(key, &slot));
                    usage.add_write(key, size.cast_signed() - earlier.cast_signed());
                }
            })?;
            self.runtime.pause().await;
        }
        Ok(())
    }
}

fn with_usage<T>(term: &LeaderTerm, change: impl FnOnce(&mut Usage) -> T) -> Result<T, Failure> {
    term.change(|replica| replica.usage_mut().map(change))?.ok_or_else(deposed)
}

/// Reads the keys of a prefix from `start` on. Also returns the start of the next page, if there is one.
async fn page(
    view: &PinnedView,
    start: &[u8],
    prefix: &[u8],
) -> Result<(Vec<(Bytes, Slot)>, Option<Bytes>), Failure> {
    let end = prefix_end(prefix);
    let range =
        ScanRange { start, end: Some(&end[..]).filter(|end| !end.is_empty()), direction: Direction::Forward };
    let page = view.page(range, PAGE_KEYS_MAX).await.map_err(|error| read_failure(&error))?;
    Ok((page.items, page.examined_to.as_deref().map(successor)))
}

fn size_of_key(key: &[u8], slot: &Slot) -> u64 {
    key.len() as u64 + slot.value_length()
}
