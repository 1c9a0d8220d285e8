//! Reads many keys at one point in time, by the cheapest way that works.
//!
//! 1. The client reads the leaders, and checks their [proofs](krita_proto::marks). A single request needs none.
//! 2. If writers keep changing the keys, a node reads them from the snapshot that its short reads share.
//! 3. If they do not fit in one request or one response, the client reads its own snapshot.
//!
//! A key that fails in one step keeps its error, so an unavailable shard fails only its own keys.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::keys::successor;
use krita_proto::marks::ATTEMPTS_MAX;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::Ring;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, VALUE_BYTES_MAX};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use prost::Message as _;
use tokio::time::Instant;

use super::Client;
use super::batches::{Answers, Mode, Results};
use crate::cluster::unexpected;
use crate::core::batch::{Bundle, Group, bundles};
use crate::core::message::Response;
use crate::core::transaction::Exchange;
use crate::error::{Error, Result};
use crate::types::{Consistency, ScanOptions};

/// The pause before a read replaces a snapshot that has lost a view.
const RESTART_PAUSE: Duration = Duration::from_millis(100);

impl Client {
    /// Sends groups of gets. All results show one point in time, unless one of them is stale.
    pub(super) async fn read_at_one_instant(
        &self,
        mut groups: Vec<Group>,
        ring: &Ring,
        consistency: Consistency,
    ) -> Results {
        let mut failed = Results::new();
        let mut is_large = gets_of(&groups).count() > BATCH_OPERATIONS_MAX;
        for number in 0..ATTEMPTS_MAX {
            if is_large {
                break;
            }
            let requests: Vec<Bundle> = bundles(groups.clone(), ring).into_iter().map(Bundle::join).collect();
            let mode = Mode { consistency, prove: requests.len() > 1 || number > 0 };
            let mut attempt = self.cluster.begin_attempt(shards_of(&requests, ring));
            let Answers { results, proofs } = self.send_bundles(requests, mode).await;
            // A request is divided if its shard has split, or its values do not fit in one response.
            let is_one_answer = !mode.prove && proofs.len() <= 1;
            proofs.into_iter().for_each(|proof| attempt.observe(proof));
            let found = || results.iter().filter_map(|(_, result)| result.as_ref().ok());
            if is_one_answer
                || self.cluster.is_proved(&attempt)
                || found().any(|(_, stale_at)| stale_at.is_some())
            {
                failed.extend(results);
                return failed;
            }
            let key_bytes: usize = gets_of(&groups).map(|(_, key)| key.len()).sum();
            is_large = key_bytes + found().map(|(it, _)| it.encoded_len()).sum::<usize>() > VALUE_BYTES_MAX;
            failed.extend(results.into_iter().filter(|(_, result)| result.is_err()));
            let ended: BTreeSet<usize> = failed.iter().map(|(position, _)| *position).collect_tree();
            groups = groups.iter().filter_map(|group| group.without(&ended)).collect();
        }
        let (positions, keys): (Vec<usize>, Vec<Bytes>) =
            gets_of(&groups).map(|(position, key)| (position, key.clone())).unzip();
        let mut found = None;
        if !is_large {
            // The values may have grown since the last attempt.
            let shared = Box::pin(self.read_shared_snapshot(&keys)).await;
            found = Some(shared).filter(|it| !matches!(it, Err(Error::InvalidRequest(_))));
        }
        let found = match found {
            Some(found) => found,
            None => Box::pin(self.read_own_snapshot(&keys)).await,
        };
        let found = found.unwrap_or_else(|error| vec![Err(error); keys.len()]);
        failed.extend(positions.into_iter().zip(found.into_iter().map(|result| Ok((result?, None)))));
        failed
    }

    async fn read_shared_snapshot(&self, keys: &[Bytes]) -> Result<Vec<Result<v1::OperationResult>>> {
        let Some(exchange) = Exchange::snapshot_read(keys) else { return Ok(Vec::new()) };
        match self.cluster.exchange(exchange, self.timeout).await? {
            Response::Transact(reply) if reply.results.len() == keys.len() => {
                Ok(reply.results.into_iter().map(Ok).collect())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Starts again if a view is lost. Half of the timeout is for noticing that, and the other half for restarts.
    async fn read_own_snapshot(&self, keys: &[Bytes]) -> Result<Vec<Result<v1::OperationResult>>> {
        let Some((first, last)) = keys.iter().min().zip(keys.iter().max()) else { return Ok(Vec::new()) };
        let span = ScanOptions { start: first.clone(), end: successor(last), ..ScanOptions::default() };
        let (half, mut first_loss) = (self.default_timeout() / 2, None);
        loop {
            let snapshot = self.take_snapshot(span.clone(), v1::SnapshotCoverage::Keys).await?;
            let mut results = snapshot.with_timeout(half).look_up(keys).await;
            let mut has_lost_view = false;
            for (key, result) in keys.iter().zip(&mut results) {
                let Err(error) = result else { continue };
                let part = snapshot.part_of(key);
                if let Some(shard) = part.filter(|part| part.is_missing).map(|part| part.shard) {
                    *error = Error::new(ErrorCode::Unavailable, format!("shard {shard} is unavailable"));
                } else {
                    use ErrorCode::{DeadlineExceeded, SnapshotEnded, Unavailable};
                    has_lost_view |= matches!(error.code(), SnapshotEnded | Unavailable | DeadlineExceeded);
                }
            }
            if !has_lost_view || first_loss.get_or_insert_with(Instant::now).elapsed() >= half {
                return Ok(results);
            }
            tokio::time::sleep(RESTART_PAUSE).await;
        }
    }
}

/// The position and the key of each get.
fn gets_of(groups: &[Group]) -> impl Iterator<Item = (usize, &Bytes)> {
    let gets = groups.iter().flat_map(|group| group.positions.iter().zip(&group.operations));
    gets.filter_map(|(position, get)| Some((*position, get.key()?)))
}

fn shards_of(requests: &[Bundle], ring: &Ring) -> Vec<ShardNumber> {
    let first_keys = requests.iter().filter_map(|request| gets_of(request.groups()).next());
    first_keys.map(|(_, key)| ShardNumber(ring.shard_of(key))).collect()
}
