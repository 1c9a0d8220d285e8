//! The fields of a secondary index: which terms a value has in it, and which ranges of it a query must read.
//!
//! **This is a disk format**, pinned by `tests/golden/compound_terms.txt`. A compound term is one term for each field,
//! concatenated. Two markers of one byte can stand in for a term:
//!
//! | Marker | Meaning |
//! |---|---|
//! | `00` | The field has no term. A value whose first field has none is not in the index. |
//! | `08` | Overflow: the field with elements has more than [`INDEX_ELEMENTS_MAX`] distinct terms, or too long ones. |

use std::collections::BTreeSet;

use crate::document::{Document, visit_matches};
use crate::error::check_limit;
use crate::identity::{Identities, identities};
use crate::scalar::Value;
use crate::time::{Spelling, is_respelled};
use crate::{
    Error, Filter, INDEX_ELEMENTS_MAX, INDEX_FIELDS_MAX, Path, TERM_BYTES_MAX, Term, TermKind, TermRange,
};

/// The maximum length of a compound term.
pub const COMPOUND_TERM_BYTES_MAX: usize = INDEX_FIELDS_MAX * TERM_BYTES_MAX;

/// A field is left unrestricted if restricting it would multiply the number of ranges beyond this.
const RANGES_MAX: usize = 2048;

/// See [`IndexFields::stored_terms`]. It exceeds any one term with its key, and is part of the disk format.
const STORED_BYTES_MAX: usize = 64 << 10;

/// The initial capacity of a compound term, which suffices for a few short fields.
const COMPOUND_TERM_CAPACITY: usize = 64;

const MISSING: u8 = 0;
const OVERFLOW: u8 = 8;

/// The kind of terms and the fields of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexFields {
    kind: TermKind,
    /// 1 to [`INDEX_FIELDS_MAX`] distinct paths, of which at most one has elements.
    paths: Vec<Path>,
    /// The stems of `paths`, sorted and distinct.
    stems: Vec<Path>,
    /// For each of `paths`, the position of its stem in `stems`.
    stem_positions: [u8; INDEX_FIELDS_MAX],
}

/// How a query reads an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// Sorted, disjoint ranges of compound terms, such that every match has an entry in one of them. Other values may
    /// too, so the caller must apply the filter. The list is empty if nothing can match.
    pub ranges: Vec<TermRange>,
    /// The number of leading fields that have a single term within each range.
    pub fixed: usize,
    /// The number of leading fields that the filter restricts: `fixed`, or one more.
    pub restricted: usize,
    /// The order of the entries **within each range**.
    pub order: RangeOrder,
    /// Whether reading the ranges one after the other also yields `order`. Otherwise the caller must merge them. An
    /// equality on elements has a second range for the overflow marker, so it is never sequential.
    pub sequential: bool,
    /// Whether a value can have several entries in the ranges; see [`Access::first_term`].
    pub may_repeat: bool,
}

/// The order of the entries within one range of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeOrder {
    /// The query has no `order_by`, and the entries are in key order.
    Key,
    /// By the instant term of `order_by`, then by key.
    Field,
    /// By the instant term of `order_by`, then by later fields of the index, and only then by key.
    FieldThenOthers,
    /// By the text term of `order_by`, then by key. This differs from `Field` only among strings that start with a
    /// digit.
    FieldAsText,
    /// No order that the query can use.
    Unordered,
}

impl IndexFields {
    /// Validates the fields of an index. An index with text terms has one field, without elements.
    pub fn new(kind: TermKind, paths: Vec<Path>) -> Result<Self, Error> {
        check_limit("an index", paths.len(), INDEX_FIELDS_MAX, "fields")?;
        if paths.is_empty() {
            return Err(Error::new("an index must have at least one field"));
        }
        for (position, path) in paths.iter().enumerate() {
            path.validate()?;
            if paths[..position].contains(path) {
                return Err(Error::new(format!("an index must not list the field {path} twice")));
            }
        }
        let with_elements = paths.iter().filter(|path| path.has_elements()).count();
        check_limit("an index", with_elements, 1, "field with `[]`")?;
        if kind == TermKind::Text && paths.len() + with_elements > 1 {
            return Err(Error::new("an index with text terms must have one field, without `[]`"));
        }
        let stems = Path::stems(&paths);
        let stem_positions =
            std::array::from_fn(|at| paths.get(at).map_or(0, |path| path.stem_position(&stems) as u8));
        Ok(Self { kind, paths, stems, stem_positions })
    }

    /// How the index encodes times.
    pub fn kind(&self) -> TermKind {
        self.kind
    }

    /// The fields, in the order of the index.
    pub fn paths(&self) -> &[Path] {
        &self.paths
    }

    /// Whether a value can have several terms.
    pub fn has_elements(&self) -> bool {
        self.paths.iter().any(Path::has_elements)
    }

    /// Returns the compound terms of `value`, sorted and distinct. There are at most [`INDEX_ELEMENTS_MAX`], and at
    /// most one if no field has elements. There are none if `value` is not JSON or its first field has no term.
    ///
    /// An index stores [`Self::stored_terms`], which a reader of its entries must use instead.
    pub fn terms(&self, value: &[u8]) -> Vec<Vec<u8>> {
        self.terms_up_to(&Document::new(value), INDEX_ELEMENTS_MAX, &mut Spelling::Any)
    }

    /// Returns the terms under which an index lists a key. They are those of [`Self::terms`], but overflow too if they
    /// would take more than 64 KiB with a copy of the key each. This bounds what a small put makes every replica write.
    pub fn stored_terms(&self, key: &[u8], value: &[u8]) -> Vec<Vec<u8>> {
        self.stored_terms_with_spelling(key, value, &mut Spelling::Any)
    }

    /// Like [`Self::stored_terms`]. It sets `spelling` to `Any` if one of the terms is a time that is not in UTC.
    pub fn stored_terms_with_spelling(
        &self,
        key: &[u8],
        value: &[u8],
        spelling: &mut Spelling,
    ) -> Vec<Vec<u8>> {
        self.stored_terms_of_document(key, &Document::new(value), spelling)
    }

    /// Like [`Self::stored_terms_with_spelling`], for a value that other indexes read too.
    #[doc(hidden)]
    pub fn stored_terms_of_document(
        &self,
        key: &[u8],
        value: &Document<'_>,
        spelling: &mut Spelling,
    ) -> Vec<Vec<u8>> {
        let terms = self.terms_up_to(value, INDEX_ELEMENTS_MAX, spelling);
        let bytes: usize = terms.iter().map(|term| term.len() + key.len()).sum();
        if bytes > STORED_BYTES_MAX { self.terms_up_to(value, 0, spelling) } else { terms }
    }

    fn terms_up_to(
        &self,
        value: &Document<'_>,
        elements_max: usize,
        spelling: &mut Spelling,
    ) -> Vec<Vec<u8>> {
        let Some(stems) = self.find_stems(value) else { return Vec::new() };
        // All compound terms are `shared`, with one of `elements` inserted at `elements_at`.
        let mut shared = Vec::with_capacity(COMPOUND_TERM_CAPACITY);
        let mut elements: Vec<Vec<u8>> = Vec::new();
        let mut elements_at = 0;
        let mut is_listed = true;
        for (position, (path, stem)) in self.paths.iter().zip(stems).enumerate() {
            let has_term = match stem {
                None => false,
                Some(stem) if path.has_elements() => {
                    elements = self.element_terms(path, stem, elements_max, spelling);
                    elements_at = shared.len();
                    !elements.is_empty()
                }
                Some(stem) => self.append_term(stem, spelling, &mut shared),
            };
            if !has_term {
                // Even in an unlisted value, the later fields affect `spelling`, which is replicated state.
                is_listed &= position > 0;
                shared.push(MISSING);
            }
        }
        if !is_listed {
            return Vec::new();
        }
        if elements.is_empty() {
            return vec![shared];
        }
        let (before, after) = shared.split_at(elements_at);
        elements.iter().map(|term| [before, term.as_slice(), after].concat()).collect()
    }

    /// Returns the text of each field's stem, in the order of the fields; `None` if `value` is not JSON.
    fn find_stems<'a>(&self, value: &Document<'a>) -> Option<[Option<&'a str>; INDEX_FIELDS_MAX]> {
        let mut found = [None; INDEX_FIELDS_MAX];
        value.find_fields(&self.stems, &mut found[..self.stems.len()])?;
        Some(self.stem_positions.map(|position| found[usize::from(position)]))
    }

    /// Returns the identities of each field, by which a unique index compares values. The list is empty if `value` is
    /// not JSON or any field has none.
    pub fn identities(&self, value: &[u8]) -> Vec<Identities> {
        let Some(stems) = self.find_stems(&Document::new(value)) else { return Vec::new() };
        let of_field =
            |(path, stem): (&Path, Option<&str>)| Some(identities(path, stem?)).filter(|all| !all.is_empty());
        self.paths.iter().zip(stems).map(of_field).collect::<Option<_>>().unwrap_or_default()
    }

    /// Splits `bytes` into the compound term at its start and the rest. Returns `None` if it does not start with one.
    pub fn split<'a>(&self, bytes: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        Self::split_fields(self.paths.len(), bytes)
    }

    /// Like [`Self::split`], for any index with this many fields.
    pub fn split_fields(count: usize, bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        let rest = (0..count).try_fold(bytes, |rest, _| Some(split_field(rest)?.1))?;
        Some(bytes.split_at(bytes.len() - rest.len()))
    }

    /// Whether every value with a term in the ranges of `access` satisfies the filter for which that was planned.
    pub fn implies(&self, access: &Access, filter: &Filter) -> bool {
        filter.only_fixes(&self.paths[..access.fixed])
    }

    /// Returns the term of the field `path` within `bytes`, which start with a compound term. Returns `None` if the
    /// index lacks that field, or if a marker stands in for the term.
    pub fn field_term<'a>(&self, bytes: &'a [u8], path: &Path) -> Option<&'a [u8]> {
        let position = self.paths.iter().position(|field| field == path)?;
        let rest = (0..position).try_fold(bytes, |rest, _| Some(split_field(rest)?.1))?;
        Some(Term::split(rest)?.0)
    }

    /// Returns how a query can read the index, or `None` if the index may lack some of its matches. With `order_by`,
    /// that covers only the values that have a term for that field; the caller finds the others separately.
    pub fn access(&self, filter: Option<&Filter>, order_by: Option<&Path>) -> Option<Access> {
        self.access_with_spelling(filter, order_by, Spelling::Any)
    }

    /// Like [`Self::access`], for an index whose times have this spelling.
    pub fn access_with_spelling(
        &self,
        filter: Option<&Filter>,
        order_by: Option<&Path>,
        spelling: Spelling,
    ) -> Option<Access> {
        let order_by = order_by.filter(|path| !path.has_elements());
        // The ranges are all concatenations of a prefix and a range of `last`, the first field that is not fixed.
        let mut prefixes = vec![Vec::new()];
        let mut last = None;
        // The number of terms of each fixed field.
        let mut counts = Vec::new();
        let mut is_last_restricted = false;
        for path in &self.paths {
            let of_filter = filter.and_then(|filter| filter.ranges_of(path, self.kind, spelling));
            let of_filter =
                of_filter.filter(|it| prefixes.len() == 1 || prefixes.len() * it.len() <= RANGES_MAX);
            let Some(mut ranges) = of_filter else {
                last = (order_by == Some(path)).then(|| vec![TermRange::all()]);
                break;
            };
            let is_fixed = ranges.iter().all(TermRange::is_single_term);
            if path.has_elements() && !ranges.is_empty() {
                ranges.push(TermRange::with_prefix(vec![OVERFLOW]));
            }
            if !is_fixed {
                (last, is_last_restricted) = (Some(ranges), true);
                break;
            }
            let terms: Vec<_> = ranges.into_iter().map(|range| range.start).collect();
            counts.push(terms.len());
            prefixes = concatenations(&prefixes, &terms);
        }
        let ranges: Vec<_> = match last {
            Some(last) => {
                prefixes.iter().flat_map(|prefix| last.iter().map(|range| range.after(prefix))).collect()
            }
            None if counts.is_empty() => return None,
            None => prefixes.into_iter().map(TermRange::with_prefix).collect(),
        };
        let (order, sequential) = self.order(&counts, order_by);
        // With one term and the overflow marker, a value has only one of the two.
        let elements = self.paths.iter().position(Path::has_elements);
        let may_repeat = elements.is_some_and(|position| counts.get(position).is_none_or(|count| *count > 2));
        let (fixed, restricted) = (counts.len(), counts.len() + usize::from(is_last_restricted));
        Some(Access { ranges, fixed, restricted, order, sequential, may_repeat })
    }

    /// Returns the order within each range, and whether it holds across ranges. `counts` has the number of terms of
    /// each fixed field.
    fn order(&self, counts: &[usize], order_by: Option<&Path>) -> (RangeOrder, bool) {
        let all_fixed = counts.len() == self.paths.len();
        let position = self.paths.iter().position(|path| Some(path) == order_by);
        let order = match position {
            None if order_by.is_none() && all_fixed => RangeOrder::Key,
            Some(position) if position <= counts.len() => match self.kind {
                TermKind::Text => RangeOrder::FieldAsText,
                TermKind::Instant if all_fixed || position + 1 == self.paths.len() => RangeOrder::Field,
                TermKind::Instant => RangeOrder::FieldThenOthers,
            },
            Some(_) | None => return (RangeOrder::Unordered, false),
        };
        (order, counts.iter().enumerate().all(|(field, count)| *count <= 1 || Some(field) == position))
    }

    /// Appends the term of the field with this text to `bytes`. Returns false if the field has no term.
    fn append_term(&self, text: &str, spelling: &mut Spelling, bytes: &mut Vec<u8>) -> bool {
        let Some(value) = Value::of_field(text) else { return false };
        if *spelling == Spelling::Utc && matches!(&value, Value::String(text) if is_respelled(text)) {
            *spelling = Spelling::Any;
        }
        self.kind.append(&value, bytes);
        true
    }

    /// Returns the sorted, distinct terms of a field with elements, given the text of its stem.
    fn element_terms(
        &self,
        path: &Path,
        stem: &str,
        elements_max: usize,
        spelling: &mut Spelling,
    ) -> Vec<Vec<u8>> {
        let mut terms = BTreeSet::new();
        let overflows = visit_matches(stem, path, &mut |text| {
            let mut term = Vec::new();
            if self.append_term(text, spelling, &mut term) {
                terms.insert(term);
            }
            terms.len() > elements_max
        });
        if overflows { vec![vec![OVERFLOW]] } else { terms.into_iter().collect() }
    }
}

impl Access {
    /// Returns whether a range contains a compound term, which may be followed by a key.
    pub fn contains(&self, term: &[u8]) -> bool {
        let position = self.ranges.partition_point(|range| range.end.as_slice() <= term);
        self.ranges.get(position).is_some_and(|range| range.contains(term))
    }

    /// Returns the first of a value's [`IndexFields::stored_terms`] that is in a range. A reader that returns the value
    /// only at that entry returns it once, in either direction and across pages.
    pub fn first_term<'a>(&self, terms: &'a [Vec<u8>]) -> Option<&'a [u8]> {
        terms.iter().map(Vec::as_slice).find(|term| self.contains(term))
    }
}

/// Returns each of `prefixes` followed by each of `terms`. The result is sorted if both lists are.
fn concatenations(prefixes: &[Vec<u8>], terms: &[Vec<u8>]) -> Vec<Vec<u8>> {
    prefixes.iter().flat_map(|prefix| terms.iter().map(|term| [&prefix[..], term].concat())).collect()
}

/// Splits `bytes` into the term or marker at its start and the rest.
fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match *bytes.first()? {
        MISSING | OVERFLOW => Some(bytes.split_at(1)),
        _ => Term::split(bytes),
    }
}
