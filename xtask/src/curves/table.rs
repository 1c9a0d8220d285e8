//! The results of the curves, as CSV. No field contains a comma, so none is quoted.

use clap::ValueEnum;

use super::plan::Curve;

/// The operations measured at each point, in order. Puts come first, so that gets run on the state that the puts leave.
pub(crate) const OPERATIONS: [&str; 2] = ["put", "get"];

/// The header line.
const HEADER: &str = "curve,x,operation,ops_per_second,p99_us,server_cpu_us_per_op";

/// One run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Row {
    pub(crate) curve: Curve,
    /// The value of the curve's parameter.
    pub(crate) x: u64,
    /// One of [`OPERATIONS`].
    pub(crate) operation: &'static str,
    pub(crate) per_second: f64,
    pub(crate) p99_us: f64,
    /// The CPU time of all servers per operation; `None` if it was not measured.
    pub(crate) cpu_us: Option<f64>,
}

/// Formats rows as CSV.
pub(crate) fn text(rows: &[Row]) -> String {
    let mut text = format!("{HEADER}\n");
    for Row { curve, x, operation, per_second, p99_us, cpu_us } in rows {
        let cpu_us = cpu_us.map(|time| format!("{time:.1}")).unwrap_or_default();
        text += &format!("{},{x},{operation},{per_second:.1},{p99_us:.0},{cpu_us}\n", curve.name());
    }
    text
}

/// Parses CSV. An error names the invalid line.
pub(crate) fn parse(text: &str) -> Result<Vec<Row>, String> {
    let mut lines = (1..).zip(text.lines());
    match lines.next() {
        Some((_, HEADER)) => {}
        _ => return Err(format!("line 1 is not {HEADER}")),
    }
    lines
        .filter(|(_, line)| !line.is_empty())
        .map(|(number, line)| {
            parse_row(line).ok_or_else(|| format!("line {number} is not a valid row: {line}"))
        })
        .collect()
}

fn parse_row(line: &str) -> Option<Row> {
    let fields: Vec<&str> = line.split(',').collect();
    let [curve, x, operation, per_second, p99_us, cpu_us] = fields[..] else { return None };
    let positive = |text: &str| text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
    Some(Row {
        curve: Curve::from_str(curve, false).ok()?,
        x: x.parse().ok()?,
        operation: OPERATIONS.into_iter().find(|known| *known == operation)?,
        per_second: positive(per_second)?,
        p99_us: positive(p99_us)?,
        cpu_us: if cpu_us.is_empty() { None } else { Some(cpu_us.parse().ok()?) },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip() {
        let put = Row {
            curve: Curve::Values,
            x: 1 << 20,
            operation: "put",
            per_second: 93.5,
            p99_us: 812_000.0,
            cpu_us: Some(9_001.5),
        };
        let get = Row { curve: Curve::Nodes, x: 5, operation: "get", cpu_us: None, ..put };
        let written = text(&[put, get]);
        assert_eq!(written.lines().nth(1), Some("values,1048576,put,93.5,812000,9001.5"));
        assert_eq!(parse(&written), Ok(vec![put, get]));
    }

    #[test]
    fn parse_error_names_the_line() {
        let refused = |rows: &str| parse(&format!("{HEADER}\n{rows}")).unwrap_err();
        assert!(parse("").is_err() && parse("curve,x\n").is_err());
        for row in [
            "clients,1,put,5,5",
            "clients,1,put,5,5,5,5",
            "clients,-1,put,5,5,",
            "clients,1,scan,5,5,",
            "colours,1,put,5,5,",
            "clients,1,put,0,5,",
            "clients,1,put,inf,5,",
        ] {
            assert!(refused(&format!("clients,1,put,5,5,\n\n{row}\n")).starts_with("line 4 "), "{row}");
        }
    }
}
