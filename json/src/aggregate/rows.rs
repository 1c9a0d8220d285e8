//! Turns values into the rows of an aggregation. One pass over a value finds the fields of the filter, the groups and
//! the measures.

use smallvec::SmallVec;

use super::groups::{Groups, push_key};
use super::{Aggregation, Function, is_in_row, row_names};
use crate::document::{find_fields, visit_from};
use crate::{Error, Filter, Path};

/// The most bytes that are compared or added for one value. Rows can repeat a long field, so the size of the value
/// does not bound them.
const WORK_BYTES_MAX: usize = 64 << 20;

/// Adds the values that match a filter to [`Groups`].
#[derive(Debug)]
pub struct Aggregator<'a> {
    aggregation: &'a Aggregation,
    filter: Option<&'a Filter>,
    /// The stems of all fields, sorted and distinct.
    stems: Vec<Path>,
    /// For each stem of the filter, its position in `stems`.
    filter_stems: Vec<usize>,
    /// Yields the rows of a value. `None` if the value itself is the row.
    rows: Option<Lookup<'a>>,
    group_fields: Vec<Lookup<'a>>,
    measures: Vec<Lookup<'a>>,
    groups: Groups,
    /// The key of the current row's group. It is stored here to reuse its allocation.
    key: String,
}

/// The part of a path that remains after its stem or after the row.
#[derive(Clone, Copy, Debug)]
struct Lookup<'a> {
    /// The position of the stem at which the lookup starts. `None`: it starts at the row.
    stem: Option<usize>,
    names: &'a [String],
    /// The number of names that lead to the start.
    depth: usize,
    /// The remaining `[]`.
    elements: &'a [usize],
}

impl<'a> Aggregator<'a> {
    /// Starts without any group. `aggregation` must be [valid](Aggregation::validate).
    pub fn new(aggregation: &'a Aggregation, filter: Option<&'a Filter>) -> Self {
        let of_filter = filter.map(Filter::stems).unwrap_or_default();
        let stems = Path::stems(aggregation.fields().chain(of_filter));
        let from_stem = |field: &'a Path| Lookup {
            stem: Some(field.stem_position(&stems)),
            names: field.names(),
            depth: field.stem_names().len(),
            elements: field.elements(),
        };
        let row_field = aggregation.row_field();
        let lookup = |field: &'a Path| match row_field.filter(|rows| is_in_row(field, rows)) {
            Some(rows) => Lookup {
                stem: None,
                names: field.names(),
                depth: row_names(rows).len(),
                elements: &field.elements()[rows.elements().len()..],
            },
            None => from_stem(field),
        };
        let rows = row_field.map(|rows| Lookup { names: row_names(rows), ..from_stem(rows) });
        let group_fields = aggregation.group_fields.iter().map(lookup).collect();
        let measures = aggregation.measures.iter().map(|(_, field)| lookup(field)).collect();
        let filter_stems = of_filter.iter().map(|stem| stem.stem_position(&stems)).collect();
        let groups = Groups::new(aggregation);
        let key = String::new();
        Self { aggregation, filter, stems, filter_stems, rows, group_fields, measures, groups, key }
    }

    /// Adds `value` if it matches the filter. Returns whether it has.
    ///
    /// # Errors
    /// The aggregation cannot use the value, or the groups or a number exceed a limit. The groups are then incomplete.
    pub fn add(&mut self, value: &[u8]) -> Result<bool, Error> {
        let mut found: SmallVec<Option<&str>, 16> = std::iter::repeat_n(None, self.stems.len()).collect();
        if find_fields(value, &self.stems, &mut found).is_none() {
            // No filter matches a value that is not JSON. It has no fields, so it can only be counted.
            let only_counts = self.group_fields.is_empty()
                && self.aggregation.measures.iter().all(|(function, _)| *function == Function::Count);
            return match self.filter {
                Some(_) => Ok(false),
                None if only_counts => self.add(b"{}"),
                None => Err(Error::new("its value is not JSON; correct it, or exclude it with a filter")),
            };
        }
        if self.filter.is_some_and(|filter| !filter.holds_for(self.filter_stems.iter().map(|at| found[*at])))
        {
            return Ok(false);
        }
        let mut work_bytes = 0;
        match self.rows {
            Some(rows) => rows.try_each(&found, "", |row| self.add_row(&found, row, &mut work_bytes))?,
            None => self.add_row(&found, "", &mut work_bytes)?,
        }
        Ok(true)
    }

    /// Like [`Self::add`], but an error names the value's key.
    pub fn add_of_key(&mut self, key: &[u8], value: &[u8]) -> Result<bool, Error> {
        self.add(value)
            .map_err(|error| Error::new(format!("cannot aggregate \"{}\": {error}", key.escape_ascii())))
    }

    /// The groups of the values so far.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    fn add_row<'v>(
        &mut self,
        found: &[Option<&'v str>],
        row: &'v str,
        work_bytes: &mut usize,
    ) -> Result<(), Error> {
        self.key.clear();
        for field in &self.group_fields {
            let mut text = "null";
            field.try_each(found, row, |present| {
                text = present;
                Ok(())
            })?;
            charge(work_bytes, text.len())?;
            push_key(&mut self.key, text)?;
        }
        let group = self.groups.add_rows(&self.key, 1)?;
        for (measure, field) in self.measures.iter().enumerate() {
            field.try_each(found, row, |text| {
                let state_bytes = self.groups.add_field(group, measure, text).map_err(|error| {
                    Error::new(format!("in the field {}, {error}", self.aggregation.measures[measure].1))
                })?;
                charge(work_bytes, text.len() + state_bytes)
            })?;
        }
        Ok(())
    }
}

impl Lookup<'_> {
    /// Visits the text of each field that the path names. `found` has the text of each stem.
    fn try_each<'v>(
        &self,
        found: &[Option<&'v str>],
        row: &'v str,
        mut visit: impl FnMut(&'v str) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(start) = self.stem.map_or(Some(row), |stem| found[stem]) else { return Ok(()) };
        if self.depth == self.names.len() && self.elements.is_empty() {
            return visit(start);
        }
        // Only null counts as an empty array. Anything else may hold amounts, which the result would lack.
        for (outer, &depth) in self.elements.iter().enumerate() {
            let mut is_no_array = |text: &str| !text.starts_with('[') && text != "null";
            if visit_from(start, &self.names[..depth], self.depth, &self.elements[..outer], &mut is_no_array)
            {
                let name = self.names[..depth].join(".");
                return Err(Error::new(format!(
                    "{name}[] needs an array; correct the value, or exclude it with a filter"
                )));
            }
        }
        let mut result = Ok(());
        visit_from(start, self.names, self.depth, self.elements, &mut |text| {
            result = visit(text);
            result.is_err()
        });
        result
    }
}

fn charge(work_bytes: &mut usize, bytes: usize) -> Result<(), Error> {
    *work_bytes += bytes;
    if *work_bytes > WORK_BYTES_MAX {
        return Err(Error::new("cannot aggregate a value with so many array elements: use fewer measures"));
    }
    Ok(())
}
