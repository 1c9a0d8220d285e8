//! Computes each node's share of the replicas by weight, within the limits of zones and of the number of shards.
//!
//! A shard has at most one replica on a node, and no more in a zone than necessary ([`zone_replicas_max`]). A node or
//! zone whose weighted share exceeds its limit is capped, and the others divide the rest.

/// The fixed-point scale of shares: one replica is this many units.
pub(super) const SCALE: u64 = 1024;

/// A node's zone and weight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) zone: usize,
    pub(super) weight: u64,
}

/// The smallest per-zone replica limit that still lets the zones hold all `replicas` of a shard. `zone_nodes` is the
/// number of nodes in each zone.
pub(super) fn zone_replicas_max(zone_nodes: &[u64], replicas: u64) -> u64 {
    let capacity = |most: u64| zone_nodes.iter().map(|nodes| most.min(*nodes)).sum::<u64>();
    (1..=replicas).find(|most| capacity(*most) >= replicas).unwrap_or(replicas.max(1))
}

/// Each node's share, times [`SCALE`], of `shards` shards with `replicas` replicas each.
pub(super) fn shares(holders: &[Holder], shards: u64, replicas: u64) -> Vec<u64> {
    let zones = holders.iter().map(|holder| holder.zone + 1).max().unwrap_or(0);
    let mut zone_nodes = vec![0u64; zones];
    let mut zone_weights = vec![0u64; zones];
    for holder in holders {
        zone_nodes[holder.zone] += 1;
        zone_weights[holder.zone] += holder.weight;
    }
    let most = zone_replicas_max(&zone_nodes, replicas);
    let zone_limits: Vec<u64> = zone_nodes.iter().map(|nodes| most.min(*nodes) * shards * SCALE).collect();
    let of_zone = divide(replicas * shards * SCALE, &zone_weights, &zone_limits);
    let mut shares = vec![0; holders.len()];
    for (zone, total) in of_zone.into_iter().enumerate() {
        let members: Vec<usize> = (0..holders.len()).filter(|node| holders[*node].zone == zone).collect();
        let weights: Vec<u64> = members.iter().map(|node| holders[*node].weight).collect();
        let limits = vec![shards * SCALE; members.len()];
        for (node, share) in members.into_iter().zip(divide(total, &weights, &limits)) {
            shares[node] = share;
        }
    }
    shares
}

/// Divides `total` by weight, capping each part at its limit. Any excess over all limits stays unassigned.
pub(super) fn divide(total: u64, weights: &[u64], limits: &[u64]) -> Vec<u64> {
    let mut parts = vec![0; weights.len()];
    let mut is_fixed: Vec<bool> = weights.iter().map(|weight| *weight == 0).collect();
    let mut rest = total;
    loop {
        let open: Vec<usize> = (0..weights.len()).filter(|at| !is_fixed[*at]).collect();
        let weight_sum: u64 = open.iter().map(|at| weights[*at]).sum();
        if open.is_empty() {
            return parts;
        }
        let part = |at: usize| {
            let part = u128::from(rest) * u128::from(weights[at]) / u128::from(weight_sum);
            u64::try_from(part).expect("a part is at most the whole")
        };
        let too_much: Vec<usize> = open.iter().copied().filter(|at| part(*at) > limits[*at]).collect();
        if too_much.is_empty() {
            for at in open {
                parts[at] = part(at);
            }
            return parts;
        }
        for at in too_much {
            parts[at] = limits[at];
            is_fixed[at] = true;
            rest -= limits[at];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicas(holders: &[(usize, u64)], shards: u64, factor: u64) -> Vec<u64> {
        let holders: Vec<Holder> =
            holders.iter().map(|(zone, weight)| Holder { zone: *zone, weight: *weight }).collect();
        shares(&holders, shards, factor).into_iter().map(|share| (share + SCALE / 2) / SCALE).collect()
    }

    #[test]
    fn replica_shares_are_proportional_to_node_weights() {
        assert_eq!(replicas(&[(0, 1), (0, 1), (0, 2), (0, 4)], 80, 1), [10, 10, 20, 40]);
    }

    #[test]
    fn share_of_a_node_is_capped_at_one_replica_per_shard() {
        assert_eq!(replicas(&[(0, 1), (0, 1), (0, 8)], 100, 2), [50, 50, 100]);
        assert_eq!(replicas(&[(0, 1), (0, 5), (0, 8)], 100, 3), [100, 100, 100]);
    }

    #[test]
    fn each_of_three_zones_gets_one_replica_of_every_shard() {
        assert_eq!(replicas(&[(0, 1), (1, 1), (1, 1), (2, 3), (2, 1)], 100, 3), [100, 50, 50, 75, 25]);
    }

    #[test]
    fn each_of_two_zones_gets_at_most_two_of_three_replicas() {
        assert_eq!(replicas(&[(0, 1), (1, 1), (1, 1), (1, 1)], 90, 3), [90, 60, 60, 60]);
        assert_eq!(zone_replicas_max(&[1, 3], 3), 2);
        assert_eq!(zone_replicas_max(&[5], 3), 3);
        assert_eq!(zone_replicas_max(&[1, 1, 1, 1], 3), 1);
    }
}
