//! Claims the unique values of a write, on the core that is about to commit it. Transactions, plain writes and the
//! verification of a new index all use it. `krita_node_machine::unique` has the protocol.
//!
//! The claimant registers its claims, and then challenges the key of every earlier claim on the same values. Of two
//! writes that want one value, the later one therefore finds the other: it sees the value stored, or fences the key.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::unique::STEP_CLAIMS_MAX;
use krita_node_machine::unique::{Claim, Conflict, Demand, Demands, UniqueValue};
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, ClaimAction, ClaimStanding};
use krita_runtime::{Instant, TaskClass};

use crate::transaction::host::{UniqueChecks, timeout_ms};
use crate::transaction::wire::{STEP_TIMEOUT, send};

/// The most requests that one claimant has in flight.
const REQUESTS_AT_ONCE: usize = 16;

/// Each swap leaves a claim behind. They are challenged after a write that finds more than this many per moved value.
const UNCHALLENGED_MAX: usize = 2;

/// How a write claims new values in the indexes that are unique per hash tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claiming {
    InEntry,
    /// A burst of other claims voids those in an entry, so a write that has lost a race registers its own separately.
    Separately,
}

/// Whether a write may have its unique values.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// No other key has them, or can get them without challenging the write's keys.
    Free {
        /// The write itself must take a value away from one of its keys.
        moves_values: bool,
        /// The write must commit above this version, so that it follows the writes that have freed its values.
        above: u64,
    },
    /// Other keys have these values. There is at least one conflict, and they are in the order of the operations.
    Taken(Vec<Conflict>),
}

/// The claims that one call has dealt with.
#[derive(Default)]
struct Handled {
    own: Vec<Claim>,
    obsolete: Vec<Claim>,
    /// Claims that the write need not challenge, but that would otherwise pile up.
    crowding: Vec<Claim>,
    /// No write that has freed one of the values has a higher version.
    above: u64,
}

/// Claims the values that `demands` wants. The caller must have locked its keys, or have read the version for its
/// clearance. It may commit only after [`Verdict::Free`].
///
/// # Errors
/// A shard was unavailable, or a key was locked. Another attempt may succeed, unless a disk is full.
pub(crate) async fn claim<H: UniqueChecks>(
    host: &H,
    demands: &Demands,
    deadline: Instant,
) -> Result<Verdict, Failure> {
    if demands.wanted().is_empty() {
        return Ok(Verdict::Free { moves_values: false, above: 0 });
    }
    let duplicates = demands.duplicates();
    if !duplicates.is_empty() {
        return Ok(Verdict::Taken(duplicates));
    }
    let mut handled = Handled::default();
    let verdict = contest(host, demands, &mut handled, deadline).await;
    let Handled { own, mut obsolete, mut crowding, mut above } = handled;
    if !matches!(verdict, Ok(Verdict::Free { .. })) {
        obsolete.extend(own);
    }
    // An implied claim is not stored, and has no version.
    obsolete.retain(|claim| claim.version != 0);
    crowding.retain(|claim| claim.version != 0);
    if !obsolete.is_empty() || !crowding.is_empty() {
        // Whatever this task fails to remove is left to later claimants and to the sweeper.
        let owned = host.clone();
        host.runtime().spawn(TaskClass::Foreground, "release-claims", async move {
            obsolete
                .extend(fenced(challenge(&owned, crowding, &mut above, owned.now() + STEP_TIMEOUT).await));
            exchange(&owned, ClaimAction::Release, obsolete, &mut above, owned.now() + STEP_TIMEOUT).await;
        });
    }
    verdict
}

/// Challenges the keys of these claims, and returns each claim with its standing. Raises `above` to the fences.
pub(crate) async fn challenge(
    host: &impl UniqueChecks,
    claims: Vec<Claim>,
    above: &mut u64,
    deadline: Instant,
) -> Vec<(Claim, ClaimStanding)> {
    let mut standings = Vec::with_capacity(claims.len());
    for (claims, reply) in exchange(host, ClaimAction::Challenge, claims, above, deadline).await {
        let reply = reply.unwrap_or_default();
        let numbers = reply.standings.into_iter().chain(std::iter::repeat(0));
        let known =
            numbers.map(|number| ClaimStanding::try_from(number).unwrap_or(ClaimStanding::Unspecified));
        standings.extend(claims.into_iter().zip(known));
    }
    standings
}

/// The claims that a challenge has made obsolete.
pub(crate) fn fenced(standings: Vec<(Claim, ClaimStanding)>) -> impl Iterator<Item = Claim> {
    standings.into_iter().filter(|(_, standing)| *standing == ClaimStanding::Fenced).map(|(claim, _)| claim)
}

async fn contest(
    host: &impl UniqueChecks,
    demands: &Demands,
    handled: &mut Handled,
    deadline: Instant,
) -> Result<Verdict, Failure> {
    let wanted: BTreeMap<UniqueValue, &Demand> =
        demands.wanted().iter().map(|demand| (demand.value, demand)).collect_tree();
    let (mut earlier, is_truncated) = register(host, demands, handled, deadline).await?;
    if let Some((probed, _)) = demands.probes().next() {
        let shard = host.ring()?.shard_at(probed.value.position);
        let own = handled.own.iter().filter(|claim| demands.is_probed(&claim.value));
        let registered = own.map(|claim| claim.version).max().unwrap_or_default();
        // A rival is the likeliest holder, so it is challenged first.
        earlier.splice(..0, Box::pin(host.rivals(shard, demands, registered)).await.map_err(of_other_shard)?);
    }
    let (mut same_key, mut replaced, mut oldest, mut others) =
        (Vec::<Claim>::new(), Vec::<Claim>::new(), Vec::new(), Vec::new());
    let mut challenged = BTreeSet::new();
    for claim in earlier {
        match wanted.get(&claim.value) {
            None => return Err(malformed()),
            Some(demand) if demand.key == claim.key => same_key.push(claim),
            Some(demand) if demands.frees(&claim.key, demand) => replaced.push(claim),
            Some(_) if challenged.insert(claim.value) => oldest.push(claim),
            Some(_) => others.push(claim),
        }
    }
    // If a value is taken, its oldest claim is nearly always that of the holder. The writers that are about to fail
    // then need not fence each other.
    let mut is_undecided = false;
    for claims in [oldest, others] {
        let mut conflicts = Vec::new();
        for (claim, standing) in challenge(host, claims, &mut handled.above, deadline).await {
            match standing {
                ClaimStanding::Held => {
                    conflicts
                        .push(Conflict { demand: Demand::clone(wanted[&claim.value]), holder: claim.key });
                }
                ClaimStanding::Fenced => handled.obsolete.push(claim),
                ClaimStanding::Unspecified => is_undecided = true,
            }
        }
        if !conflicts.is_empty() {
            conflicts.sort_by_key(|conflict| conflict.demand.operation);
            return Ok(Verdict::Taken(conflicts));
        }
    }
    if is_truncated {
        handled.crowding = [same_key, replaced].concat();
        return Err(Failure::conflict(
            "too many writes have claimed a unique value; this attempt was not applied",
        ));
    }
    if is_undecided {
        return Err(Failure::conflict(
            "cannot check a unique value: a key that has claimed it is locked or unavailable; this attempt was not \
             applied",
        ));
    }
    // The new claim replaces older ones of its key only if every claimant in between has been fenced. Such a claimant
    // may not have read the older ones yet, and it ignores the new one.
    let moved: BTreeSet<UniqueValue> = replaced.iter().map(|claim| claim.value).collect_tree();
    handled.obsolete.extend(same_key.extract_if(.., |claim| !moved.contains(&claim.value)));
    if same_key.len() + replaced.len() > moved.len() * UNCHALLENGED_MAX {
        handled.crowding = [same_key, replaced].concat();
    }
    Ok(Verdict::Free { moves_values: !moved.is_empty(), above: handled.above })
}

/// Registers the claims, and adds them to `own`. Returns the earlier claims on their values, oldest first for each
/// value, and whether some are missing from that list.
async fn register(
    host: &impl UniqueChecks,
    demands: &Demands,
    Handled { own, above, .. }: &mut Handled,
    deadline: Instant,
) -> Result<(Vec<Claim>, bool), Failure> {
    let claims = demands.wanted().iter().map(|it| Claim { value: it.value, version: 0, key: it.key.clone() });
    let (mut earlier, mut is_truncated, mut failed) = (Vec::new(), false, None);
    for (claims, reply) in exchange(host, ClaimAction::Register, claims.collect(), above, deadline).await {
        match reply {
            Ok(reply) => {
                own.extend(claims.into_iter().map(|claim| Claim { version: reply.version, ..claim }));
                earlier.extend(reply.earlier.iter().map(Claim::decode));
                is_truncated |= reply.truncated;
            }
            Err(failure) => failed = Some(failure),
        }
    }
    match failed {
        None => Ok((earlier.into_iter().collect::<Option<_>>().ok_or_else(malformed)?, is_truncated)),
        Some(failure) => Err(of_other_shard(failure)),
    }
}

/// The code and the hint of a failure that concerns the shard of a value would mislead the client.
fn of_other_shard(failure: Failure) -> Failure {
    if failure.code == ErrorCode::ResourceExhausted {
        return Failure { hint: None, ..failure };
    }
    failure.retryable(format!(
        "cannot check a unique value: its shard has failed with {}; this attempt was not applied",
        failure.code
    ))
}

/// Sends each claim to the shard of its key for a challenge, and otherwise to the shard of its value. The requests
/// carry the version `above`, and the replies raise it.
async fn exchange(
    host: &impl UniqueChecks,
    action: ClaimAction,
    claims: Vec<Claim>,
    above: &mut u64,
    deadline: Instant,
) -> Vec<(Vec<Claim>, Result<v1::ClaimStepReply, Failure>)> {
    let ring = match host.ring() {
        Ok(ring) => ring,
        Err(failure) => return vec![(claims, Err(failure))],
    };
    let mut by_shard: BTreeMap<ShardNumber, Vec<Claim>> = BTreeMap::new();
    for claim in claims {
        let is_for_key = action == ClaimAction::Challenge;
        let shard = if is_for_key { ring.shard_of(&claim.key) } else { ring.shard_at(claim.value.position) };
        by_shard.entry(shard).or_default().push(claim);
    }
    let mut requests = Vec::new();
    for (shard, claims) in by_shard {
        requests.extend(claims.chunks(STEP_CLAIMS_MAX).map(|chunk| (shard, chunk.to_vec())));
    }
    let above_version = *above;
    let replies = stream::iter(requests).map(|(shard, claims)| async move {
        let step = v1::ClaimStep {
            shard: shard.0,
            timeout_ms: timeout_ms(STEP_TIMEOUT.min(deadline.since(host.now()))),
            action: action as i32,
            above_version,
            claims: claims.iter().map(Claim::encode).collect(),
        };
        (claims, send(host, step, Tenant::default()).await)
    });
    let replies: Vec<_> = replies.buffer_unordered(REQUESTS_AT_ONCE).collect().await;
    *above =
        replies.iter().flat_map(|(_, reply)| reply).map(|reply| reply.version).fold(above_version, u64::max);
    replies
}

fn malformed() -> Failure {
    Failure::unavailable("cannot check a unique value: its shard has returned a malformed claim")
}
