//! Aggregations: counts, sums, minimums, maximums and averages of JSON fields, by group.
//!
//! This file defines what to compute. An [`Aggregator`] turns values into rows, and adds them to [`Groups`]. Those are
//! a partial result, which can be merged with others. The final result does not depend on the order of the values, or
//! on how they were divided, so a transaction can compare two runs byte for byte.

mod groups;
mod rows;
#[cfg(test)]
mod tests;

use std::fmt;

use krita_proto::v1;

pub use groups::Groups;
pub use rows::Aggregator;

use crate::error::check_limit;
use crate::{Error, Path};

/// The maximum number of measures in an aggregation.
pub const MEASURES_MAX: usize = 32;

/// The maximum number of fields to group by.
pub const GROUP_FIELDS_MAX: usize = 8;

/// The maximum number of groups in a result.
pub const GROUPS_MAX: usize = 10_000;

/// The maximum size of the groups of a result; see [`Groups::bytes`].
pub const GROUPS_BYTES_MAX: usize = 4 << 20;

/// What to compute from the matches of a query. The default only counts them.
///
/// ```
/// use krita_json::{Aggregation, Path};
///
/// let revenue = Aggregation::default().sum(Path::parse("total")?).group_by(Path::parse("status")?);
/// # Ok::<(), krita_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Aggregation {
    measures: Vec<(Function, Path)>,
    group_fields: Vec<Path>,
}

/// What a measure computes from a field. It is displayed as its name in the REST API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    /// How often the field is present and not null.
    Count,
    /// The exact sum of the numbers. Any other type but null is an error, and the sum of nothing is 0.
    Sum,
    /// The first boolean, number or string in the order of `order_by`, in which times compare as instants. An array, an
    /// object or a mixture of types is an error.
    Min,
    /// The last one.
    Max,
    /// The sum of the numbers, [divided](crate::Number::divide) by their count.
    Average,
}

impl Aggregation {
    /// Adds a measure. A field with `[]` contributes each of its elements, and `.` the whole value.
    #[must_use]
    pub fn measure(mut self, function: Function, field: Path) -> Self {
        self.measures.push((function, field));
        self
    }

    /// Adds a [`Function::Count`].
    #[must_use]
    pub fn count_of(self, field: Path) -> Self {
        self.measure(Function::Count, field)
    }

    /// Adds a [`Function::Sum`].
    #[must_use]
    pub fn sum(self, field: Path) -> Self {
        self.measure(Function::Sum, field)
    }

    /// Adds a [`Function::Min`].
    #[must_use]
    pub fn min(self, field: Path) -> Self {
        self.measure(Function::Min, field)
    }

    /// Adds a [`Function::Max`].
    #[must_use]
    pub fn max(self, field: Path) -> Self {
        self.measure(Function::Max, field)
    }

    /// Adds a [`Function::Average`].
    #[must_use]
    pub fn average(self, field: Path) -> Self {
        self.measure(Function::Average, field)
    }

    /// Adds a field to group by. Equal numbers are one group, and a missing field is in the group of `null`.
    ///
    /// With a field such as `lines[].sku`, each element of that array is a row of its own, and a measure of
    /// `lines[].quantity` reads the same element.
    #[must_use]
    pub fn group_by(mut self, field: Path) -> Self {
        self.group_fields.push(field);
        self
    }

    /// The measures, in the order of each group's values.
    pub fn measures(&self) -> &[(Function, Path)] {
        &self.measures
    }

    /// The fields to group by, in the order of each group's key.
    pub fn group_fields(&self) -> &[Path] {
        &self.group_fields
    }

    /// Checks the limits, and that the fields do not combine the elements of unrelated arrays.
    pub fn validate(&self) -> Result<(), Error> {
        check_limit("an aggregation", self.measures.len(), MEASURES_MAX, "measures")?;
        check_limit("an aggregation", self.group_fields.len(), GROUP_FIELDS_MAX, "fields to group by")?;
        let Some(rows) = self.row_field() else { return Ok(()) };
        let is_elsewhere = |field: &&Path| field.has_elements() && !is_in_row(field, rows);
        let is_deeper = |field: &&Path| field.elements().len() > rows.elements().len();
        match self.fields().find(is_elsewhere).or_else(|| self.group_fields.iter().find(is_deeper)) {
            Some(field) => Err(Error::new(format!(
                "cannot combine {field} with groups by {rows}: they name the elements of different arrays"
            ))),
            None => Ok(()),
        }
    }

    /// Validates the wire form.
    pub fn from_wire(wire: &v1::Aggregation) -> Result<Self, Error> {
        let measure = |measure: &v1::Measure| match (Function::from_wire(measure.function()), &measure.field)
        {
            (Some(function), Some(field)) => Ok((function, Path::from_wire(field)?)),
            _ => Err(Error::new("a measure must have a known function and a field")),
        };
        let group_fields = wire.group_by.iter().take(GROUP_FIELDS_MAX + 1).map(Path::from_wire);
        let aggregation = Self {
            measures: wire.measures.iter().take(MEASURES_MAX + 1).map(measure).collect::<Result<_, _>>()?,
            group_fields: group_fields.collect::<Result<_, _>>()?,
        };
        aggregation.validate()?;
        Ok(aggregation)
    }

    /// Returns the wire form.
    pub fn to_wire(&self) -> v1::Aggregation {
        let measure = |(function, field): &(Function, Path)| v1::Measure {
            function: function.to_wire().into(),
            field: Some(field.to_wire()),
        };
        v1::Aggregation {
            measures: self.measures.iter().map(measure).collect(),
            group_by: self.group_fields.iter().map(Path::to_wire).collect(),
        }
    }

    /// The fields to group by, and then those of the measures.
    fn fields(&self) -> impl Iterator<Item = &Path> {
        self.group_fields.iter().chain(self.measures.iter().map(|(_, field)| field))
    }

    /// The field whose last `[]` yields the rows. `None` if each value is one row.
    fn row_field(&self) -> Option<&Path> {
        self.group_fields.iter().find(|field| field.has_elements())
    }
}

impl Function {
    fn from_wire(function: v1::AggregateFunction) -> Option<Self> {
        match function {
            v1::AggregateFunction::Unspecified => None,
            v1::AggregateFunction::Count => Some(Self::Count),
            v1::AggregateFunction::Sum => Some(Self::Sum),
            v1::AggregateFunction::Min => Some(Self::Min),
            v1::AggregateFunction::Max => Some(Self::Max),
            v1::AggregateFunction::Average => Some(Self::Average),
        }
    }

    fn to_wire(self) -> v1::AggregateFunction {
        match self {
            Self::Count => v1::AggregateFunction::Count,
            Self::Sum => v1::AggregateFunction::Sum,
            Self::Min => v1::AggregateFunction::Min,
            Self::Max => v1::AggregateFunction::Max,
            Self::Average => v1::AggregateFunction::Average,
        }
    }
}

impl fmt::Display for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Count => "count_of",
            Self::Sum => "sum",
            Self::Min => "min",
            Self::Max => "max",
            Self::Average => "avg",
        })
    }
}

/// The names before the last `[]` of `rows`.
fn row_names(rows: &Path) -> &[String] {
    &rows.names()[..rows.elements().last().copied().unwrap_or_default()]
}

/// Whether `field` starts like `rows`, up to and including the last `[]` of that.
fn is_in_row(field: &Path, rows: &Path) -> bool {
    field.elements().starts_with(rows.elements()) && field.names().starts_with(row_names(rows))
}
