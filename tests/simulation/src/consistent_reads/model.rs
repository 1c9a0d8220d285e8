//! The keys and values of the scenario, and the answer that each read must have in a state.

use std::ops::Range;

use bytes::Bytes;
use krita_proto::counter;
use krita_runtime::sim::Random;
use krita_tests::data::key_on;

pub(super) const SHARDS: u32 = 3;
pub(super) const PREFIX: &str = "shop/";

/// Keys are numbered in their order: documents on all shards, counters, and documents inside one hash tag.
pub(super) const KEYS: usize = 12;
pub(super) const SPREAD: Range<usize> = 0..6;
pub(super) const COUNTERS: Range<usize> = 6..8;
pub(super) const TAGGED: Range<usize> = 8..KEYS;

/// The value of each key.
pub(super) type State = [Option<Value>; KEYS];

/// The names of the keys.
pub(super) struct Keys {
    names: Vec<Bytes>,
    pub(super) tag_prefix: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Value {
    /// No two writes have the same `number`.
    Document {
        number: u64,
        is_open: bool,
    },
    Counter(i64),
}

/// The keys that a read examines, and which of them it returns.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) keys: Range<usize>,
    pub(super) matches: Matches,
    pub(super) is_reverse: bool,
    pub(super) limit: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Matches {
    All,
    Open,
    /// The open documents, ordered by their numbers.
    OpenByNumber,
}

/// What a read has returned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Answer {
    Items(Vec<(usize, Value)>),
    Count(u64),
    /// The sum of the documents' numbers.
    Sum(u64),
}

impl Keys {
    /// The tag decides which shard has the tagged keys.
    pub(super) fn new(tag: u64) -> Self {
        let tag_prefix = format!("{PREFIX}{{{tag}}}/");
        let name = |key: usize| match TAGGED.contains(&key) {
            true => Bytes::from(format!("{tag_prefix}{key:02}")),
            false => key_on(&format!("{PREFIX}{key:02}-"), 1 + key as u32 % SHARDS, SHARDS, 0),
        };
        let names: Vec<Bytes> = (0..KEYS).map(name).collect();
        assert!(names.is_sorted());
        Self { names, tag_prefix: tag_prefix.into() }
    }

    pub(super) fn name(&self, key: usize) -> Bytes {
        self.names[key].clone()
    }

    /// Decodes an item of a response.
    pub(super) fn item(&self, name: &[u8], value: &[u8]) -> (usize, Value) {
        let key = self.names.iter().position(|it| it[..] == *name).expect("a read returns only written keys");
        (key, Value::parse(value))
    }
}

impl Value {
    pub(super) fn document(number: u64, is_open: bool) -> Self {
        Self::Document { number, is_open }
    }

    pub(super) fn to_bytes(self) -> Bytes {
        match self {
            Self::Document { number, is_open } => {
                format!(r#"{{"open":{},"number":{number}}}"#, u8::from(is_open)).into()
            }
            Self::Counter(sum) => counter::format(sum),
        }
    }

    pub(super) fn parse(value: &[u8]) -> Self {
        let document = || {
            let members = str::from_utf8(value).ok()?.strip_prefix(r#"{"open":"#)?.strip_suffix('}')?;
            let (open, number) = members.split_once(r#","number":"#)?;
            Some(Self::document(number.parse().ok()?, open == "1"))
        };
        let parsed = counter::parse(value).map(Self::Counter).or_else(document);
        parsed.unwrap_or_else(|| panic!("no client wrote {:?}", String::from_utf8_lossy(value)))
    }

    fn number(self) -> u64 {
        match self {
            Self::Document { number, .. } => number,
            Self::Counter(_) => 0,
        }
    }
}

impl Selection {
    /// Every key of a range, in order.
    pub(super) fn all(keys: Range<usize>) -> Self {
        Self { keys, matches: Matches::All, is_reverse: false, limit: None }
    }

    /// Draws a range of at least two keys. Short ranges often have no write, so that their proofs succeed.
    pub(super) fn draw_keys(random: &Random) -> Range<usize> {
        match random.below(8) {
            0 | 1 => 0..KEYS,
            2 | 3 => SPREAD,
            4 => TAGGED,
            _ => {
                let start = random.index(TAGGED.start);
                start..start + 2 + random.index(3)
            }
        }
    }

    pub(super) fn draw(random: &Random) -> Self {
        let kinds = [Matches::All, Matches::All, Matches::Open, Matches::Open, Matches::OpenByNumber];
        Self {
            keys: Self::draw_keys(random),
            matches: kinds[random.index(kinds.len())],
            is_reverse: random.chance(0.3),
            limit: random.chance(0.2).then(|| 2 + random.index(3)),
        }
    }

    /// Whether the read has this answer in a state.
    pub(super) fn answers(&self, state: &State, answer: &Answer) -> bool {
        let mut items: Vec<_> = self.keys.clone().filter_map(|key| Some((key, state[key]?))).collect();
        if self.matches != Matches::All {
            items.retain(|(_, value)| matches!(value, Value::Document { is_open: true, .. }));
        }
        if self.matches == Matches::OpenByNumber {
            items.sort_by_key(|(_, value)| value.number());
        }
        if self.is_reverse {
            items.reverse();
        }
        items.truncate(self.limit.unwrap_or(KEYS));
        match answer {
            Answer::Items(found) => *found == items,
            Answer::Count(count) => *count == items.len() as u64,
            Answer::Sum(sum) => *sum == items.iter().map(|(_, value)| value.number()).sum::<u64>(),
        }
    }
}
