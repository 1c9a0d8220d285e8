//! The documents and queries of the scenario, and which documents a query must match.

use std::ops::Range;

use bytes::Bytes;
use krita_runtime::sim::Random;
use kritaclient::{Direction, Filter, Path, Query};

pub(super) const PREFIX: &str = "doc/";

/// Only keys with the first prefix are deleted by range, and only keys with the second get TTLs. Any other key
/// disappears only through a delete of that key.
pub(super) const TEMPORARY_PREFIX: &str = "doc/temporary/";
pub(super) const EXPIRING_PREFIX: &str = "doc/expiring/";

pub(super) const KEYS_PER_PREFIX: usize = 12;

const PREFIXES: [&str; 3] = [EXPIRING_PREFIX, "doc/lasting{ann}/", TEMPORARY_PREFIX];

/// The exclusive upper bound of a field's values. Single digits sort in the same order as numbers and as strings.
pub(super) const VALUES: u64 = 6;

/// The elements of a document's array. They are the numbers of its rank and its tag, which may be equal.
pub(super) const LABELS: &str = "labels[]";

/// An indexed field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Field {
    /// A number.
    Rank,
    /// A string.
    Tag,
}

/// What a put or a patch writes. `id` is unique.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Document {
    pub(super) id: u64,
    rank: Option<u64>,
    tag: Option<u64>,
}

/// A query, without its output and page size.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) prefix: &'static str,
    /// A document matches if it meets all of these conditions.
    conditions: Vec<(Field, Condition)>,
    /// It must also meet this condition on its labels.
    label: Option<Condition>,
    pub(super) order_by: Option<Field>,
    pub(super) direction: Direction,
}

#[derive(Clone, Debug)]
enum Condition {
    Equals(u64),
    OneOf([u64; 2]),
    Within(Range<u64>),
}

/// The last third of the keys share a hash tag. The keys sort like their numbers.
pub(super) fn key(prefix: &str, number: usize) -> Bytes {
    let tag = if number < KEYS_PER_PREFIX * 2 / 3 { "" } else { "{bob}" };
    format!("{prefix}{tag}{number:02}").into()
}

pub(super) fn keys() -> impl Iterator<Item = Bytes> {
    PREFIXES.into_iter().flat_map(|prefix| (0..KEYS_PER_PREFIX).map(move |number| key(prefix, number)))
}

pub(super) fn draw_key(random: &Random) -> Bytes {
    key(PREFIXES[random.index(PREFIXES.len())], random.index(KEYS_PER_PREFIX))
}

impl Field {
    pub(super) const ALL: [Self; 2] = [Self::Rank, Self::Tag];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rank => "rank",
            Self::Tag => "tag",
        }
    }

    pub(super) fn path(self) -> Path {
        Path::new([self.name()]).expect("the name is valid")
    }

    /// A condition that all values of this field meet.
    pub(super) fn any_value(self) -> String {
        Condition::Within(0..VALUES).to_text(self.name(), self)
    }

    /// Formats a value of this field as JSON.
    fn literal(self, value: u64) -> String {
        match self {
            Self::Rank => value.to_string(),
            Self::Tag => format!("\"{value}\""),
        }
    }
}

impl Document {
    pub(super) fn draw(id: u64, random: &Random) -> Self {
        let value = || random.chance(0.85).then(|| random.below(VALUES));
        Self { id, rank: value(), tag: value() }
    }

    /// Decodes what [`Self::to_value`] and [`Self::to_patch`] have written.
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let text = str::from_utf8(value).ok()?;
        let member = |name: &str| {
            let rest = text.split_once(&format!("\"{name}\":"))?.1;
            rest.split([',', '}']).next()?.trim_matches('"').parse::<u64>().ok()
        };
        Some(Self { id: member("id")?, rank: member(Field::Rank.name()), tag: member(Field::Tag.name()) })
    }

    pub(super) fn to_value(self, filler_bytes: usize) -> Bytes {
        let member =
            |field: Field| Some(format!("\"{}\":{},", field.name(), field.literal(self.get(field)?)));
        let members: String = Field::ALL.into_iter().filter_map(member).collect();
        let (labels, filler) = (self.labels(), "x".repeat(filler_bytes));
        format!("{{{members}\"labels\":{labels:?},\"id\":{},\"filler\":\"{filler}\"}}", self.id).into()
    }

    /// A merge patch that turns any document into this one, apart from the filler.
    pub(super) fn to_patch(self) -> Bytes {
        let [rank, tag] =
            Field::ALL.map(|field| self.get(field).map_or_else(|| "null".to_owned(), |n| field.literal(n)));
        format!("{{\"rank\":{rank},\"tag\":{tag},\"labels\":{:?},\"id\":{}}}", self.labels(), self.id).into()
    }

    fn labels(self) -> Vec<u64> {
        self.rank.into_iter().chain(self.tag).collect()
    }

    fn get(self, field: Field) -> Option<u64> {
        match field {
            Field::Rank => self.rank,
            Field::Tag => self.tag,
        }
    }
}

impl Selection {
    /// Returns a query that matches all documents.
    pub(super) fn all(order_by: Option<Field>) -> Self {
        Self { prefix: PREFIX, conditions: Vec::new(), label: None, order_by, direction: Direction::Forward }
    }

    pub(super) fn draw(random: &Random) -> Self {
        let field = || Field::ALL[random.index(Field::ALL.len())];
        let condition_count = [0, 1, 1, 1, 2][random.index(5)];
        Self {
            prefix: if random.chance(0.6) { PREFIX } else { PREFIXES[random.index(PREFIXES.len())] },
            conditions: (0..condition_count).map(|_| (field(), Condition::draw(random))).collect(),
            label: random.chance(0.25).then(|| Condition::draw(random)),
            order_by: random.chance(0.3).then(field),
            direction: if random.chance(0.4) { Direction::Reverse } else { Direction::Forward },
        }
    }

    pub(super) fn has_elements(&self) -> bool {
        self.label.is_some()
    }

    pub(super) fn to_query(&self) -> Query {
        let mut query = Query::prefix(self.prefix);
        let of_fields =
            self.conditions.iter().map(|(field, condition)| condition.to_text(field.name(), *field));
        let of_label = self.label.iter().map(|condition| condition.to_text(LABELS, Field::Rank));
        let texts: Vec<String> = of_fields.chain(of_label).collect();
        query.filter =
            (!texts.is_empty()).then(|| Filter::parse(&texts.join(" and ")).expect("the filter is valid"));
        query.order_by = self.order_by.map(Field::path);
        query.direction = self.direction;
        query
    }

    /// Returns the value by which the query sorts a document; the key breaks ties. Returns `None` if the document does
    /// not match.
    pub(super) fn term(&self, document: Document) -> Option<u64> {
        let matches = self
            .conditions
            .iter()
            .all(|(field, condition)| document.get(*field).is_some_and(|value| condition.holds(value)))
            && self.label.as_ref().is_none_or(|condition| condition.holds_for_any(&document.labels()));
        // A document without the field comes last in either direction.
        let last = if self.direction == Direction::Forward { u64::MAX } else { 0 };
        matches.then(|| self.order_by.map_or(0, |field| document.get(field).map_or(last, |value| value + 1)))
    }

    /// Whether items with these terms and keys are in the query's order, without duplicates.
    pub(super) fn is_sorted(&self, sort_keys: &[(u64, &Bytes)]) -> bool {
        sort_keys.is_sorted_by(|a, b| match self.direction {
            Direction::Forward => a < b,
            Direction::Reverse => a > b,
        })
    }
}

impl Condition {
    fn draw(random: &Random) -> Self {
        let value = random.below(VALUES);
        match random.below(5) {
            0 | 1 => Self::Equals(value),
            2 => Self::OneOf([value, random.below(VALUES)]),
            _ => Self::Within(value..random.between(value + 1, VALUES + 1)),
        }
    }

    fn holds(&self, value: u64) -> bool {
        match self {
            Self::Equals(wanted) => value == *wanted,
            Self::OneOf(wanted) => wanted.contains(&value),
            Self::Within(range) => range.contains(&value),
        }
    }

    /// The two bounds of a range are separate conditions, which different elements can meet.
    fn holds_for_any(&self, values: &[u64]) -> bool {
        match self {
            Self::Equals(_) | Self::OneOf(_) => values.iter().any(|value| self.holds(*value)),
            Self::Within(Range { start, end }) => {
                values.iter().any(|value| value >= start) && values.iter().any(|value| value < end)
            }
        }
    }

    /// The condition on the path `name`, with constants of the type of `field`.
    fn to_text(&self, name: &str, field: Field) -> String {
        let literal = |value: &u64| field.literal(*value);
        match self {
            Self::Equals(value) => format!("{name} = {}", literal(value)),
            Self::OneOf([a, b]) => format!("{name} in ({}, {})", literal(a), literal(b)),
            Self::Within(Range { start, end }) => {
                format!("{name} >= {} and {name} < {}", literal(start), literal(end))
            }
        }
    }
}
