//! Moves the sends of a transaction to the shard that coordinates it, again for each attempt.
//!
//! The translation of a send names a fixed partition, so that the request's digest and permissions depend on neither
//! the ring nor the release. A job without a group or a deduplication id can be stored in any partition, though. One
//! without a delay is *plain*: it goes straight to [`Area::Sent`], under a name that the coordinator chooses.
//!
//! The operations that a placement adds come last, except for cells of spread counters, and all have
//! [`Condition::Unchanged`]. So they only make the attempt retry, and have no [rank](krita_node_machine::ranks). The
//! others keep their ranks, because a placement removes operations only from other shards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_proto::ordering::CollectTree as _;
use krita_proto::queue_keys::is_placement_key;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, ENTRY_BYTES_MAX};
use krita_proto::v1;
use prost::Message as _;

use crate::queue::layout::{Area, Layout, SUFFIX, parse, parse_name};
use crate::validated::transaction::Transaction;
use crate::validated::{Action, Condition, KeyOperation, KeyOperationExt as _};

/// A partition on the coordinator's shard that accepts jobs.
pub struct Destination {
    pub layout: Layout,
    /// For a local partition, the version of its open [`Area::Gate`].
    pub gate_version: Option<u64>,
    /// The first of the consecutive names that are reserved for the jobs.
    pub first_name: u64,
}

/// The operations of one attempt.
pub struct Placed {
    pub operations: Vec<(usize, KeyOperation)>,
    /// The positions of the sends whose conditions are no longer those of the request.
    pub moved: BTreeSet<usize>,
}

/// The operations of a request that send jobs to one fixed partition.
#[derive(Default)]
struct Sends<'a> {
    /// The index of the check of [`Area::Full`]. Without one, a client has put the keys itself, as a restore does.
    check: Option<usize>,
    /// The jobs that any partition can store.
    jobs: Vec<Job<'a>>,
    /// Another operation needs this partition.
    is_pinned: bool,
}

struct Job<'a> {
    /// The index of its put.
    index: usize,
    id: &'a str,
    value: &'a Bytes,
    is_plain: bool,
}

impl Transaction {
    /// Places the sends among `operations`, which are the transaction's, in the same order. `choose` returns the
    /// destination for a number of jobs of a fixed partition, which is that partition itself if it is on the
    /// coordinator's shard. Returns `None` if nothing changes.
    pub fn place_sends(
        &self,
        operations: &[(usize, KeyOperation)],
        mut choose: impl FnMut(&Layout, usize) -> Option<Destination>,
    ) -> Option<Placed> {
        let (mut removed, mut emptied, mut added) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        let mut guards = BTreeMap::new();
        for (prefix, Sends { check, jobs, is_pinned }) in self.sends() {
            let (Some(check), Some(fixed)) = (check, Layout::of_prefix(prefix)) else { continue };
            let destination = (!jobs.is_empty()).then(|| choose(&fixed, jobs.len())).flatten();
            let Some(Destination { layout, gate_version, first_name }) = destination else { continue };
            let stays = layout == fixed;
            if !stays && is_pinned {
                continue;
            }
            if !stays {
                // The leader offers a gate only while its partition is not full.
                let (area, version) = gate_version.map_or((Area::Full, 0), |version| (Area::Gate, version));
                guards.insert(layout.key(area, ""), (operations[check].0, version));
                removed.insert(check);
            }
            for (name, job) in (first_name..).zip(jobs).filter(|(_, job)| job.is_plain || !stays) {
                if stays { &mut emptied } else { &mut removed }.insert(job.index);
                let key = if job.is_plain { layout.sent_key(name) } else { layout.key(Area::New, job.id) };
                added.push((operations[job.index].0, placed(key, Action::Put(job.value.clone()), 0)));
            }
        }
        if added.is_empty() {
            return None;
        }
        let moved = removed.iter().map(|index| operations[*index].0).collect_tree();
        let kept = operations.iter().enumerate().filter(|(index, _)| !removed.contains(index));
        // A key on the coordinator's shard must keep its place among the ranks.
        let keep = |(index, (position, operation)): (usize, &(usize, KeyOperation))| {
            let action = if emptied.contains(&index) { Action::Check } else { operation.action.clone() };
            (
                *position,
                KeyOperation { key: operation.key.clone(), action, condition: operation.condition.clone() },
            )
        };
        let mut operations: Vec<_> = kept.map(keep).collect();
        let mut taken: BTreeSet<Bytes> = operations
            .iter()
            .filter(|(_, it)| it.key.ends_with(SUFFIX))
            .map(|(_, it)| it.key.clone())
            .collect_tree();
        // Another send of the request may check the same partition.
        guards.retain(|key, (_, version)| *version != 0 || !taken.contains(key));
        added
            .extend(guards.into_iter().map(|(key, (at, version))| (at, placed(key, Action::Check, version))));
        let bytes: usize = self.operations.iter().map(|(_, operation)| operation.entry_bytes()).sum();
        let fits = operations.len() + added.len() <= BATCH_OPERATIONS_MAX && bytes <= ENTRY_BYTES_MAX / 2;
        // A client can name any key itself, and no key may occur twice.
        let is_valid = fits && added.iter().all(|(_, it)| taken.insert(it.key.clone()));
        // The decision identifies the cells of spread counters by their place at the end.
        let before_cells = operations.len() - self.split_at_cells()[1].len();
        operations.splice(before_cells..before_cells, added);
        is_valid.then_some(Placed { operations, moved })
    }

    /// The highest name that a placement has given to a job, or 0. The commit version must exceed it, so that the next
    /// leader of the shard chooses higher names.
    pub fn last_job_name(&self) -> u64 {
        let added = self.split_at_cells()[0].iter().rev().take_while(|(_, it)| is_placed(it));
        added.filter_map(|(_, it)| parse_name(parse(&it.key)?.item)).max().unwrap_or(0)
    }

    fn sends(&self) -> BTreeMap<&[u8], Sends<'_>> {
        let mut partitions = BTreeMap::<_, Sends<'_>>::new();
        for (index, (_, operation)) in self.operations.iter().enumerate() {
            let Some(key) = parse(&operation.key) else { continue };
            match (key.area, &operation.action) {
                (Area::Full, _) if self.is_part_of_next(index) => {
                    partitions.entry(key.prefix).or_default().check = Some(index);
                }
                (Area::New, Action::Put(value)) if operation.condition.is_none() => {
                    let sends = partitions.entry(key.prefix).or_default();
                    match v1::StoredJob::decode(value.clone()) {
                        Ok(job) if job.group.is_empty() && job.deduplication_id.is_empty() => {
                            sends.jobs.push(Job {
                                index,
                                id: key.item,
                                value,
                                is_plain: job.ready_at_ms == 0,
                            });
                        }
                        Ok(_) | Err(_) => sends.is_pinned = true,
                    }
                }
                _ => {}
            }
        }
        partitions
    }
}

fn is_placed(operation: &KeyOperation) -> bool {
    matches!(operation.condition, Some(Condition::Unchanged(version)) if is_placement_key(&operation.key, version))
}

fn placed(key: Bytes, action: Action, version: u64) -> KeyOperation {
    debug_assert!(is_placement_key(&key, version), "the operation must have no rank");
    KeyOperation { key, action, condition: Some(Condition::Unchanged(version)) }
}
