//! Runs the merge against model shards that stop early, fail, and hold values of all sizes. It reads them
//! directly, or through model nodes that merge their own shards and lose some of them.

use std::collections::BTreeMap;

use krita_engine::Direction;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::Query;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_runtime::sim::Random;

use super::*;
use crate::query::merge::{Level, Limits, Merge, Round, item_bytes};

/// A shard's keys in the query's order, each with its value if it matches.
type Shard = BTreeMap<Position, Option<Bytes>>;

struct Case {
    random: Random,
    direction: Direction,
    output: QueryOutput,
    items_max: usize,
    shards: Vec<Shard>,
}

impl Case {
    fn new(seed: u64, zeros: &Bytes) -> Self {
        let random = Random::new(seed);
        let direction = [Direction::Forward, Direction::Backward][random.index(2)];
        let output = [QueryOutput::Values, QueryOutput::Keys, QueryOutput::Count][random.index(3)];
        let mut shards = vec![Shard::new(); [1, 2, 3, 8, 64][random.index(5)]];
        let (selectivity, large) = ([0.0, 0.05, 0.5, 1.0][random.index(4)], [0.0, 0.1, 0.9][random.index(3)]);
        for number in 0..random.below(120) {
            let is_large = random.chance(large);
            let bytes = if is_large { zeros.len() >> random.below(7) } else { random.index(9) };
            let value = zeros.slice(..if output == QueryOutput::Values { bytes } else { 0 });
            // Low shards get more keys.
            let shard = random.index(random.index(shards.len()) + 1);
            let position = Position::after(direction, format!("{number:03}").into());
            shards[shard].insert(position, random.chance(selectivity).then_some(value));
        }
        Self { direction, output, items_max: [1, 2, 7, 1_000][random.index(4)], shards, random }
    }

    fn part(&self, shard: u32, after: &Position, round: &Round) -> v1::ShardPage {
        let Limits { items_max, bytes_max, examined_max } = round.limits;
        let (mut part, mut bytes) = (v1::ShardPage { shard, ..Default::default() }, 0);
        let keys = self.shards[shard as usize - 1].range(after..=&round.until);
        for (position, value) in keys.filter(|(position, _)| *position != after) {
            part.examined += 1;
            part.count += u64::from(value.is_some());
            if let Some(value) = value.clone().filter(|_| self.output != QueryOutput::Count) {
                let omitted = value.len() > bytes_max && bytes_max < PAGE_BYTES_MAX;
                bytes += value.len();
                let value = if omitted { Bytes::new() } else { value };
                part.items.push(v1::ScanItem {
                    key: position.to_wire(),
                    value,
                    omitted,
                    ..Default::default()
                });
            }
            let is_full = part.items.len() >= items_max || bytes >= bytes_max;
            if is_full || part.examined as usize >= examined_max || self.random.chance(0.15) {
                part.examined_to = position.to_wire();
                break;
            }
        }
        part
    }

    fn merge(&self, items_max: usize, start: Position, level: Level, sources: &[Vec<u32>]) -> Merge {
        let merge =
            Merge::new(self.direction, self.output, items_max, start, level, sources.iter().map(Vec::len));
        if self.output != QueryOutput::Count || self.random.chance(0.5) {
            return merge;
        }
        let aggregated = v1::Query { aggregation: Some(v1::Aggregation::default()), ..counted(all()) };
        merge.for_query(&Query::from_wire(&aggregated).unwrap())
    }

    /// The part of a node with these shards.
    fn part_of_node(&self, shards: &[u32], after: &Position, round: &Round) -> v1::ShardPage {
        let sources = shards.iter().map(|shard| vec![*shard]).collect::<Vec<_>>();
        let merge = self.merge(round.limits.items_max, after.clone(), Level::Shards, &sources);
        let merge = merge.within(round.until.clone(), round.limits.bytes_max);
        self.complete(merge, Level::Shards, sources).into_part()
    }

    fn page(&self, start: Position) -> (v1::QueryReply, Position) {
        let (level, shards_per_source) =
            [(Level::Shards, 1), (Level::Nodes, 3), (Level::Nodes, 16)][self.random.index(3)];
        let shards: Vec<u32> = (1..=self.shards.len() as u32).collect();
        let sources: Vec<Vec<u32>> = shards.chunks(shards_per_source).map(<[u32]>::to_vec).collect();
        self.complete(self.merge(self.items_max, start, level, &sources), level, sources).finish()
    }

    /// Runs the rounds of a merge whose sources have these shards.
    fn complete(&self, mut merge: Merge, level: Level, mut sources: Vec<Vec<u32>>) -> Merge {
        for _ in 0..10_000 {
            if self.random.chance(0.1) {
                merge.close();
            }
            let Some(round) = merge.next_round() else { return merge };
            for (source, after) in round.sources.iter().filter(|_| self.random.chance(0.9)) {
                let index = *source as usize - 1;
                if sources[index].len() > 1 && self.random.chance(0.1) {
                    let failed = sources[index].pop().unwrap();
                    sources.push(vec![failed]);
                    if merge.split(*source, [1]) {
                        continue;
                    }
                }
                let part = match level {
                    Level::Shards => self.part(sources[index][0], after, &round),
                    Level::Nodes => self.part_of_node(&sources[index], after, &round),
                };
                let has_large_value = part.items.iter().any(|item| item.value.len() > PAGE_BYTES_MAX);
                let is_alone = (round.sources.len() == 1 || level == Level::Nodes) && part.items.len() == 1;
                assert!(!has_large_value || is_alone, "the response could exceed a frame");
                merge.receive(*source, &round.until, part).unwrap();
            }
            assert!(merge.held_bytes() <= 8 * PAGE_BYTES_MAX, "{}", merge.held_bytes());
            merge.advance();
        }
        panic!("the page does not end");
    }

    /// The matches after `start`, up to and including `end`, each with the length of its value.
    fn expected(&self, start: &Position, end: &Position) -> Vec<(Bytes, usize)> {
        let all: BTreeMap<_, _> = self.shards.iter().flat_map(|shard| shard.range(start..=end)).collect();
        let later = all.into_iter().filter(|(position, _)| *position != start);
        later.filter_map(|(position, value)| Some((position.to_wire(), value.as_ref()?.len()))).collect()
    }
}

#[test]
fn each_page_has_exactly_the_matches_up_to_its_cursor() {
    let zeros = Bytes::from(vec![0; PAGE_BYTES_MAX * 3 / 2]);
    for seed in 0..400 {
        let (case, mut start) = (Case::new(seed, &zeros), Position::Start);
        while start != Position::End {
            let (page, end) = case.page(start.clone());
            assert!(end > start, "seed {seed}");
            let expected = case.expected(&start, &end);
            assert_eq!(page.count, expected.len() as u64, "seed {seed}");
            let found: Vec<_> = page.items.iter().map(|item| (item.key.clone(), item.value.len())).collect();
            assert_eq!(
                found,
                if case.output == QueryOutput::Count { Vec::new() } else { expected },
                "seed {seed}"
            );
            let bytes: usize = page.items.iter().map(item_bytes).sum();
            assert!(
                found.len() <= case.items_max && (found.len() == 1 || bytes <= PAGE_BYTES_MAX),
                "seed {seed}"
            );
            start = end;
        }
    }
}

#[test]
fn merge_rejects_a_shard_response_that_makes_no_progress() {
    let start = Position::after(Direction::Forward, "b".into());
    let mut merge = Merge::new(Direction::Forward, QueryOutput::Keys, 1, start, Level::Shards, [1]);
    let part = v1::ShardPage { shard: 1, examined_to: "b".into(), ..Default::default() };
    assert_eq!(code(merge.receive(1, &Position::End, part)), Some(ErrorCode::Internal));
}

#[test]
fn each_node_is_asked_for_its_share_of_a_page_and_a_margin() {
    let items_max = |page_items| {
        let merge = Merge::new(
            Direction::Forward,
            QueryOutput::Keys,
            page_items,
            Position::Start,
            Level::Nodes,
            [16; 50],
        );
        merge.next_round().unwrap().limits.items_max
    };
    assert_eq!([20, 32, 1_000].map(items_max), [5, 5, 36]);
}
