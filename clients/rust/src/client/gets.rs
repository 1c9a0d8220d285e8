//! Reads many keys at one point in time, by the cheapest way that works.
//!
//! 1. The client reads the leaders, and checks their [proofs](krita_proto::marks). A single request needs none.
//! 2. If writers keep changing the keys, a node reads them from the snapshot that its short reads share.
//! 3. If they do not fit in one request or one response, the client reads its own snapshot.
//!
//! A key that fails in one step keeps its error, so an unavailable shard fails only its own keys. The shared snapshot
//! fails as a whole, for example if one key is in doubt. The client then repeats the steps once, and begins with a
//! plain read, which waits for locks and therefore finds the keys that cannot be read.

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
use crate::error::{Error, Result};
use crate::protocol::batch::{Bundle, Group, bundles};
use crate::protocol::message::Response;
use crate::protocol::transaction::Exchange;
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
        let mut done = Results::new();
        let mut is_large = gets_of(&groups).count() > BATCH_OPERATIONS_MAX;
        let hasty = self.with_timeout(self.default_timeout() / 2);
        'passes: for is_repeated in [false, true] {
            for number in 0..ATTEMPTS_MAX {
                if is_large {
                    break 'passes;
                }
                let requests: Vec<Bundle> =
                    bundles(groups.clone(), ring).into_iter().map(Bundle::join).collect();
                let mode = Mode { consistency, prove: number > 0 || (requests.len() > 1 && !is_repeated) };
                let mut attempt = self.cluster.begin_attempt(shards_of(&requests, ring));
                let sender = if is_repeated { &hasty } else { self };
                let Answers { results, proofs } = sender.send_bundles(requests, mode).await;
                // A request is divided if its shard has split, or its values do not fit in one response.
                let is_one_answer = !mode.prove && proofs.len() <= 1;
                proofs.into_iter().for_each(|proof| attempt.observe(proof));
                let found = || results.iter().filter_map(|(_, result)| result.as_ref().ok());
                if is_one_answer
                    || self.cluster.is_proved(&attempt)
                    || found().any(|(_, stale_at)| stale_at.is_some())
                {
                    done.extend(results);
                    return done;
                }
                let key_bytes: usize = gets_of(&groups).map(|(_, key)| key.len()).sum();
                is_large =
                    key_bytes + found().map(|(it, _)| it.encoded_len()).sum::<usize>() > VALUE_BYTES_MAX;
                done.extend(results.into_iter().filter(|(_, result)| result.is_err()));
                groups = unread(&groups, &done);
            }
            if is_large {
                break;
            }
            let found = Box::pin(hasty.read_shared_snapshot(&keys_of(&groups))).await;
            // The values may have grown since the last attempt.
            is_large = matches!(found, Err(Error::InvalidRequest(_)));
            if found.is_ok() || (is_repeated && !is_large) {
                done.extend(results_of(&groups, found));
                return done;
            }
        }
        let results = results_of(&groups, Box::pin(self.read_own_snapshot(&keys_of(&groups))).await);
        let falls_back = consistency == Consistency::Available;
        done.extend(results.into_iter().filter(|(_, result)| result.is_ok() || !falls_back));
        let stale = Mode { consistency: Consistency::Any, prove: false };
        let answers = self.send_bundles(bundles(unread(&groups, &done), ring), stale).await;
        done.extend(answers.results);
        done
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

fn keys_of(groups: &[Group]) -> Vec<Bytes> {
    gets_of(groups).map(|(_, key)| key.clone()).collect()
}

/// The gets that have no result yet.
fn unread(groups: &[Group], done: &Results) -> Vec<Group> {
    let ended: BTreeSet<usize> = done.iter().map(|(position, _)| *position).collect_tree();
    groups.iter().filter_map(|group| group.without(&ended)).collect()
}

/// Gives each get what a snapshot has returned for its key.
fn results_of(groups: &[Group], found: Result<Vec<Result<v1::OperationResult>>>) -> Results {
    let found = found.unwrap_or_else(|error| vec![Err(error); gets_of(groups).count()]);
    gets_of(groups)
        .zip(found)
        .map(|((position, _), result)| (position, result.map(|it| (it, None))))
        .collect()
}

fn shards_of(requests: &[Bundle], ring: &Ring) -> Vec<ShardNumber> {
    let first_keys = requests.iter().filter_map(|request| gets_of(request.groups()).next());
    first_keys.map(|(_, key)| ShardNumber(ring.shard_of(key))).collect()
}
