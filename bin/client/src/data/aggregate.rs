//! The flags of `query` that aggregate its matches, and the output of the groups.

use std::io::{self, Write};

use clap::Args;
use kritaclient::blocking::Client;
use kritaclient::json::Function;
use kritaclient::{Aggregation, Explanation, Group, Path, Query};
use serde_json::{Map, Value};

use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Document, Output, Printer, shown};

/// The flags that make `query` print aggregates instead of values.
#[derive(Args, Debug)]
#[group(multiple = true, conflicts_with_all = ["select", "order_by", "reverse", "limit", "cursor", "keys_only"])]
pub(super) struct AggregateArguments {
    /// Print one row for each combination of these fields, separated by commas.
    #[arg(long, value_name = "FIELDS")]
    group_by: Vec<String>,
    /// Print the exact sums of these fields. A single dot sums whole values, such as counters.
    #[arg(long, value_name = "FIELDS")]
    sum: Vec<String>,
    /// Print the least values of these fields.
    #[arg(long, value_name = "FIELDS")]
    min: Vec<String>,
    /// Print the greatest values of these fields.
    #[arg(long, value_name = "FIELDS")]
    max: Vec<String>,
    /// Print the averages of these fields.
    #[arg(long, value_name = "FIELDS")]
    avg: Vec<String>,
    /// Print how often these fields are present and not null.
    #[arg(long, value_name = "FIELDS")]
    count_of: Vec<String>,
}

impl AggregateArguments {
    /// Returns the aggregation, or `None` if no flag is set.
    pub(super) fn to_aggregation(&self) -> Result<Option<Aggregation>> {
        let group_fields = fields("--group-by", &self.group_by)?;
        let mut aggregation = group_fields.into_iter().fold(Aggregation::default(), Aggregation::group_by);
        for (function, flag, lists) in [
            (Function::Sum, "--sum", &self.sum),
            (Function::Min, "--min", &self.min),
            (Function::Max, "--max", &self.max),
            (Function::Average, "--avg", &self.avg),
            (Function::Count, "--count-of", &self.count_of),
        ] {
            for field in fields(flag, lists)? {
                aggregation = aggregation.measure(function, field);
            }
        }
        Ok(Some(aggregation).filter(|aggregation| *aggregation != Aggregation::default()))
    }
}

/// Prints one row per group.
pub(super) fn run(
    client: &Client,
    query: Query,
    aggregation: &Aggregation,
    print: &mut Printer<'_>,
) -> Result<Explanation> {
    let result = client.aggregate(query, aggregation)?;
    print_groups(aggregation, &result.groups.iter().map(texts).collect::<Vec<_>>(), print)?;
    if result.groups.iter().flat_map(|group| &group.values).any(|value| value.is_rounded) {
        print.flush()?;
        note::say("note: averages without a finite decimal form are rounded to 34 significant digits");
    }
    let has_matches = result.groups.iter().any(|group| group.count > 0);
    for (at, (function, field)) in aggregation.measures().iter().enumerate() {
        let is_absent = |group: &Group| group.values[at].count == 0;
        if has_matches && *function != Function::Count && result.groups.iter().all(is_absent) {
            print.flush()?;
            note::say(format_args!(
                "note: no match has a value for {function}({field}); names are case-sensitive"
            ));
        }
    }
    Ok(result.explanation)
}

fn fields(flag: &str, lists: &[String]) -> Result<Vec<Path>> {
    let mut fields = Vec::new();
    for list in lists {
        fields.extend(Path::parse_list(list).map_err(|error| Failure::syntax(flag, list, &error))?);
    }
    Ok(fields)
}

/// The JSON text of each of a group's columns.
fn texts(group: &Group) -> Vec<String> {
    let values = group.values.iter().map(|value| value.json.clone());
    group.key.iter().cloned().chain([group.count.to_string()]).chain(values).collect()
}

fn print_groups(aggregation: &Aggregation, rows: &[Vec<String>], print: &mut Printer<'_>) -> io::Result<()> {
    // A quoted name denotes the same field, and differs from the column of the count.
    let column = |field: &Path| match field.to_string() {
        name if name == "count" => format!("\"{name}\""),
        name => name,
    };
    let measures = aggregation.measures().iter().map(|(function, field)| format!("{function}({field})"));
    let names: Vec<String> =
        aggregation.group_fields().iter().map(column).chain(["count".to_owned()]).chain(measures).collect();
    print.order_columns(names.clone());
    for row in rows {
        let cell = |text: &String| Document::new(text.as_bytes()).map(Document::cell).unwrap_or_default();
        let cells: Vec<String> = row.iter().map(cell).collect();
        match print.output() {
            Output::Json | Output::Yaml => {
                let member =
                    |(name, text): (&String, &String)| format!("{}:{text}", Value::from(name.as_str()));
                let object =
                    format!("{{{}}}", names.iter().zip(row).map(member).collect::<Vec<_>>().join(","));
                print.document_item(Document::new(object.as_bytes()).expect("every result is JSON"))?;
            }
            Output::Raw => print.raw_fields(cells.iter().map(String::as_bytes))?,
            Output::Text | Output::Table => {
                let line: Vec<String> = cells.iter().map(|cell| shown(cell.as_bytes()).to_string()).collect();
                let text = |out: &mut dyn Write| writeln!(out, "{}", line.join("\t"));
                let columns = names.iter().cloned().zip(cells.into_iter().map(Value::from));
                print.item(text, || columns.collect::<Map<_, _>>().into())?;
            }
        }
    }
    print.end_list()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Style;

    #[test]
    fn groups_are_printed_with_exact_numbers() {
        let field = |name| Path::parse(name).unwrap();
        let aggregation = Aggregation::default().group_by(field("status")).sum(field("total"));
        let rows = [[r#""open""#, "2", "3.30"].map(str::to_owned).to_vec()];
        for (output, expected) in [
            (Output::Text, "open\t2\t3.30\n"),
            (Output::Json, "{\"status\":\"open\",\"count\":2,\"sum(total)\":3.30}\n"),
        ] {
            let mut out = Vec::new();
            print_groups(&aggregation, &rows, &mut Printer::new(&mut out, output, Style::PLAIN)).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }
}
