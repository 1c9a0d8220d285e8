//! Counts the fields that a measure has skipped because of their type, such as the prices that are strings in a sum.
//!
//! A measure knows how many fields have contributed, and a count of the same field knows how many were present. So the
//! caller adds such counts to its request.

use krita_proto::v1;

use super::{Aggregation, Function, MEASURES_MAX};

/// Extends an aggregation by the counts that reveal skipped fields, and removes them from the result.
#[derive(Clone, Debug, Default)]
pub struct SkipCounter {
    extended: Aggregation,
    /// For each original measure, the position of its field's count; `None` if none could be added.
    counts: Vec<Option<usize>>,
}

impl SkipCounter {
    /// Adds a count for each measured field that has none.
    pub fn new(aggregation: &Aggregation) -> Self {
        let (mut extended, mut counts) = (aggregation.clone(), Vec::new());
        for (_, field) in &aggregation.measures {
            let count = (Function::Count, field.clone());
            if !extended.measures.contains(&count) && extended.measures.len() < MEASURES_MAX {
                extended.measures.push(count.clone());
            }
            counts.push(extended.measures.iter().position(|measure| *measure == count));
        }
        Self { extended, counts }
    }

    /// The aggregation to run.
    pub fn aggregation(&self) -> &Aggregation {
        &self.extended
    }

    /// Removes the added counts from a group of the result. Returns how many fields each remaining measure has skipped,
    /// where that is known. Null and missing fields do not count.
    pub fn take(&self, group: &mut v1::AggregateGroup) -> Vec<Option<u64>> {
        let pairs = self.counts.iter().zip(&group.values);
        let skipped =
            pairs.map(|(count, value)| group.values.get((*count)?)?.count.checked_sub(value.count)).collect();
        group.values.truncate(self.counts.len());
        skipped
    }
}

impl Aggregation {
    /// The number of measures before the counts that a [`SkipCounter`] may have added. Only these count toward the
    /// limits on size and work, so that the added ones cannot make an aggregation fail.
    pub(super) fn charged_measures(&self) -> usize {
        let is_added = |at: &usize| {
            let (function, field) = &self.measures[*at];
            let mut earlier = self.measures[..*at].iter().filter(|(_, other)| other == field).peekable();
            *function == Function::Count
                && earlier.peek().is_some()
                && earlier.all(|(function, _)| *function != Function::Count)
        };
        self.measures.len() - (0..self.measures.len()).rev().take_while(is_added).count()
    }

    /// Describes the measures that have skipped fields. `skipped` returns the total for the measure at a position.
    pub fn describe_skipped(&self, skipped: impl Fn(usize) -> u64) -> Vec<String> {
        let describe = |(at, (function, field)): (usize, &(Function, _))| {
            let reason = match function {
                Function::Sum | Function::Average => "it uses only numbers, not strings or other types",
                Function::Min | Function::Max => "it does not use arrays or objects",
                Function::Count => return None,
            };
            let count = Some(skipped(at)).filter(|count| *count > 0)?;
            let values = if count == 1 { "value" } else { "values" };
            Some(format!("{function}({field}) skipped {count} {values}: {reason}"))
        };
        self.measures.iter().enumerate().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Aggregator, Groups, Path};

    fn groups(aggregation: &Aggregation) -> Groups {
        let mut aggregator = Aggregator::new(aggregation, None);
        for value in [r#"{"n":4}"#, r#"{"n":"12,50"}"#, r#"{"n":[1,true]}"#, r#"{"n":null}"#, "{}"] {
            aggregator.add(value.as_bytes()).unwrap();
        }
        aggregator.groups().clone()
    }

    #[test]
    fn counts_reveal_skipped_fields_and_change_neither_the_result_nor_its_size() {
        let field = |text| Path::parse(text).unwrap();
        let asked = Aggregation::default().sum(field("n")).max(field("n")).average(field("n[]"));
        let counter = SkipCounter::new(&asked);
        assert_eq!(groups(counter.aggregation()).bytes(), groups(&asked).bytes());
        let mut result = groups(counter.aggregation()).finish();
        assert_eq!(counter.take(&mut result.groups[0]), [Some(2), Some(1), Some(1)]);
        assert_eq!(result, groups(&asked).finish());
    }

    #[test]
    fn an_aggregation_at_the_limit_stays_valid() {
        let fields = (1..MEASURES_MAX).map(|number| Path::parse(&format!("n{number}")).unwrap());
        let counter = SkipCounter::new(&fields.fold(Aggregation::default(), Aggregation::sum));
        counter.aggregation().validate().unwrap();
        let mut result = groups(counter.aggregation()).finish();
        assert_eq!(counter.take(&mut result.groups[0])[..2], [Some(0), None]);
    }
}
