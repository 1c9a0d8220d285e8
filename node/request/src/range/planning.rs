//! Finds the indexes that can serve a query, on the client's core. Each shard then chooses among them by cost. This
//! module decides only what needs no data: what the caller may use, and the order on which all shards must agree.

use std::cmp::Reverse;
use std::rc::Rc;

use krita_json::{Access, IndexFields, Path, RangeOrder, Spelling, TermKind};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::{Definition, IndexId, Scope};
use krita_node_metadata::indexes::NamedIndex;
use krita_proto::placement::{KeyPlacement, common_hash_tag, through_hash_tag};
use krita_proto::v1;

use crate::range::advice::useful_index;
use crate::range::query::{ClientQuery, IndexUse, Query};
use crate::rejection::shown;

/// The most ranges of an index that are merged into key order. Each costs a seek in every round, so more are sorted.
pub const MERGED_RANGES_MAX: usize = 64;

/// The indexes among which the shards choose.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The most promising index comes first. With `order_by`, at least one follows the order, or there is none
    /// and `outside_tag` is set.
    pub candidates: Vec<Candidate<'a>>,
    /// The terms by which `order_by` sorts.
    pub terms: TermKind,
    /// Whether the client has named the first candidate.
    pub first_is_named: bool,
    /// Whether the shards may pass over entries of keys that the caller cannot read. Their work then depends on those
    /// keys, so the reply must not describe it.
    pub is_confined: bool,
    /// An index per tag that would serve the query if its range were inside one tag.
    pub outside_tag: Option<&'a NamedIndex>,
}

/// An index that can serve a query.
#[derive(Clone, Debug)]
pub struct Candidate<'a> {
    /// The index.
    pub index: &'a NamedIndex,
    /// How the query reads it.
    pub read: Rc<IndexRead>,
}

/// How a query reads one index.
#[derive(Clone, Debug)]
pub struct IndexRead {
    /// The id of the index.
    pub id: IndexId,
    /// The fields of the index.
    pub fields: IndexFields,
    /// The ranges that contain all matches.
    pub access: Access,
    /// Whether the index also covers keys outside the query's range.
    pub is_wider: bool,
    /// Whether every key with a current entry in the ranges matches the filter.
    pub is_exact: bool,
}

impl IndexRead {
    /// Returns `None` if the index may lack some of the query's matches.
    pub fn new(query: &Query, index: &Definition) -> Option<Self> {
        Self::with_spelling(query, index, Spelling::Any)
    }

    /// Like [`Self::new`], on a shard that knows how the index's times are spelled.
    pub fn with_spelling(query: &Query, index: &Definition, spelling: Spelling) -> Option<Self> {
        let has_entries =
            index.scope == Scope::All || common_hash_tag(&query.range.start, &query.range.end).is_some();
        Self::in_any_scope(query, index, spelling).filter(|_| has_entries)
    }

    fn in_any_scope(query: &Query, index: &Definition, spelling: Spelling) -> Option<Self> {
        let KeyRange { start, end } = &query.range;
        // Most indexes belong to other prefixes, and are ruled out here without an allocation.
        if !start.starts_with(&index.prefix) && !query.range.is_empty() {
            return None;
        }
        let keys = index.keys();
        if !query.range.is_empty() && !keys.end.is_empty() && (end.is_empty() || *end > keys.end) {
            return None;
        }
        let access =
            index.fields.access_with_spelling(query.filter.as_ref(), query.order_by.as_ref(), spelling)?;
        // Only an index per tag has the stamps that prove an entry current.
        let is_exact = index.scope == Scope::Tags
            && query.filter.as_ref().is_none_or(|it| index.fields.implies(&access, it));
        Some(Self {
            id: index.id,
            fields: index.fields.clone(),
            access,
            is_wider: keys != query.range,
            is_exact,
        })
    }

    /// Whether the entries can be read in the query's order, if `order_by` sorts by these terms.
    pub fn follows_order(&self, terms: TermKind) -> bool {
        match self.access.order {
            RangeOrder::Key => self.access.ranges.len() <= MERGED_RANGES_MAX,
            RangeOrder::Field | RangeOrder::FieldThenOthers => terms == TermKind::Instant,
            RangeOrder::FieldAsText => terms == TermKind::Text,
            RangeOrder::Unordered => false,
        }
    }

    /// Whether a shard reads only entries of the query's own keys.
    fn stays_in_range(&self) -> bool {
        self.access.order == RangeOrder::Key
    }
}

impl Plan<'_> {
    /// The plan for the shards.
    pub fn to_wire(&self) -> v1::QueryPlan {
        v1::QueryPlan {
            index_ids: self.candidates.iter().map(|candidate| candidate.read.id.0).collect(),
            instant_order: self.terms == TermKind::Instant,
            first_is_named: self.first_is_named,
            confined: self.is_confined,
        }
    }
}

impl ClientQuery {
    /// Returns the plans to try in turn. The second orders by text terms, and serves if a shard lacks the indexes of
    /// the first, which may still be building. If only an index per tag has the order of a query across tags, a last
    /// plan has no index, and the shards sort all matches.
    ///
    /// # Errors
    /// No index follows the query's order, or the named index cannot serve the query.
    pub fn plans<'a>(
        &self,
        indexes: impl IntoIterator<Item = &'a NamedIndex>,
        placement: KeyPlacement,
    ) -> Result<Vec<Plan<'a>>, Failure> {
        let is_safe = |candidate: &Candidate<'_>| {
            candidate.read.stays_in_range()
                || self.may_read(&candidate.index.definition.prefix)
                // A probed index mixes the entries of all prefixes that have one tag.
                || (self.reads_own_tag(placement) && !candidate.index.definition.is_probed())
        };
        let indexes = indexes.into_iter().filter(|_| self.index_use != IndexUse::Forbidden);
        let mut usable: Vec<_> = indexes
            .filter_map(|index| {
                let read = IndexRead::in_any_scope(&self.query, &index.definition, Spelling::Any)?;
                Some(Candidate { index, read: Rc::new(read) })
            })
            .collect();
        let is_inside_tag = common_hash_tag(&self.query.range.start, &self.query.range.end).is_some();
        let per_tag: Vec<_> =
            usable.extract_if(.., |it| it.index.definition.scope == Scope::Tags && !is_inside_tag).collect();
        let outside_tag = per_tag.iter().find(|it| self.names(it)).or(per_tag.first()).map(|it| it.index);
        let (mut usable, others): (Vec<_>, Vec<_>) = usable.into_iter().partition(is_safe);
        // An index that would confine the query is no better than one that the caller may read, with the same fields.
        let is_needed = |other: &Candidate<'_>| {
            self.names(other) || usable.iter().all(|safe| safe.read.fields != other.read.fields)
        };
        let others: Vec<_> = others.into_iter().filter(is_needed).collect();
        usable.extend(others);
        if let IndexUse::Named(name) = &self.index_use
            && !usable.iter().chain(&per_tag).any(|candidate| self.names(candidate))
        {
            return Err(Failure::invalid(format!(
                "cannot use the index {}: it must exist, its prefix must cover the query's range, and the filter or \
                 the order must use its first field",
                shown(name.as_bytes())
            )));
        }
        let kinds: &[TermKind] = match (&self.query.order_by, &self.cursor_terms) {
            (Some(_), Some(terms)) => std::slice::from_ref(terms),
            (Some(_), None) => &[TermKind::Instant, TermKind::Text],
            (None, _) => &[TermKind::Instant],
        };
        let plans = kinds.iter().filter_map(|&terms| {
            let (candidates, first_is_named) = self.ranked(&usable, terms)?;
            let is_confined = !candidates.iter().all(is_safe);
            Some(Plan { candidates, terms, first_is_named, is_confined, outside_tag })
        });
        let mut plans: Vec<_> = plans.collect();
        let terms = TermKind::Instant;
        let has_order = |it: &&Candidate<'_>| {
            self.query.order_by.is_some() && kinds.contains(&terms) && it.read.follows_order(terms)
        };
        if let Some(Candidate { index, .. }) = per_tag.iter().find(has_order) {
            let outside_tag = Some(*index);
            plans.push(Plan {
                candidates: Vec::new(),
                terms,
                first_is_named: false,
                is_confined: false,
                outside_tag,
            });
        }
        match self.query.order_by.as_ref().filter(|_| plans.is_empty()) {
            None => Ok(plans),
            Some(field) => Err(self.cannot_order(field, &usable)),
        }
    }

    /// Returns the candidates, best first, and whether the first is the named one. Returns `None` if the query is
    /// ordered, and none of them follows that order with these terms.
    fn ranked<'a>(&self, usable: &[Candidate<'a>], terms: TermKind) -> Option<(Vec<Candidate<'a>>, bool)> {
        // During a rebuild, two indexes have one name.
        let has_better_twin = |Candidate { index, read }: &Candidate<'_>| {
            read.fields.kind() != terms
                && usable.iter().any(|other| other.index.name == index.name && other.read.id != read.id)
        };
        let mut candidates: Vec<_> = usable.iter().filter(|it| !has_better_twin(it)).cloned().collect();
        let is_named = |candidate: &Candidate<'_>| self.names(candidate);
        candidates.sort_by_key(|candidate| {
            let Access { ranges, fixed, restricted, order, .. } = &candidate.read.access;
            (
                !is_named(candidate),
                !candidate.read.follows_order(terms),
                *order == RangeOrder::FieldThenOthers,
                Reverse((*restricted, *fixed)),
                ranges.len(),
                Reverse(candidate.index.definition.prefix.len()),
            )
        });
        let is_ordered = self.query.order_by.is_some();
        let supplies_order = |candidate: &Candidate<'_>| is_ordered && candidate.read.follows_order(terms);
        let first_is_named = candidates.first().is_some_and(is_named);
        if first_is_named {
            candidates.retain(|candidate| is_named(candidate) || supplies_order(candidate));
        }
        (!is_ordered || candidates.iter().any(supplies_order)).then_some((candidates, first_is_named))
    }

    fn names(&self, candidate: &Candidate<'_>) -> bool {
        matches!(&self.index_use, IndexUse::Named(name) if *name == candidate.index.name)
    }

    /// Whether the shards read tag entries, all of whose keys the caller may read.
    fn reads_own_tag(&self, placement: KeyPlacement) -> bool {
        let KeyRange { start, end } = &self.query.range;
        placement.uses_tags()
            && self.snapshot.as_ref().is_none_or(|snapshot| snapshot.hash_tags)
            && common_hash_tag(start, end).is_some()
            && through_hash_tag(start).is_some_and(|prefix| self.may_read(prefix))
    }

    fn cannot_order(&self, field: &Path, usable: &[Candidate<'_>]) -> Failure {
        if usable.iter().any(|candidate| candidate.read.access.order != RangeOrder::Unordered) {
            return Failure::invalid(format!(
                "cannot continue after this cursor: the index on {field} has been rebuilt, and now orders times by \
                 instant; start the query again"
            ));
        }
        let (readable, command) = match useful_index(&self.query) {
            Some(index) => ("", index.command()),
            None => (
                " and is readable with this token",
                format!("kritactl index create NAME --prefix PREFIX --field {field}"),
            ),
        };
        Failure::invalid(format!(
            "cannot order by {field}: it needs an index whose prefix covers the range{readable}; create one with \
             `{command}`"
        ))
    }
}
