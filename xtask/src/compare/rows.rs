//! The rows of a comparison: one for each [`Case`], with the median of all rounds.

use serde_json::{Map, Value, json};

use super::Target;
use crate::servers::median;

/// The metrics of each run, in the order of the table: the JSON field, the column header and the decimal places.
const METRICS: [(&str, &str, usize); 8] = [
    ("ops_per_second", "ops/s", 0),
    ("p50_us", "p50 us", 0),
    ("p99_us", "p99 us", 0),
    ("p999_us", "p99.9 us", 0),
    ("server_cpu_us_per_op", "CPU us/op", 1),
    ("flushes_per_second", "flushes/s", 0),
    ("disk_bytes_per_user_byte", "disk/user B", 2),
    ("server_memory_bytes", "MiB", 0),
];

/// What a row measures.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Case {
    pub(crate) operation: String,
    pub(crate) clients: u32,
    /// Connections that the clients share; `None` if each has its own.
    pub(crate) connections: Option<u32>,
    pub(crate) target: Target,
}

/// One row.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Row {
    case: Case,
    value_size: u32,
    /// For each metric, its values in the rounds that reported it.
    metrics: [Vec<f64>; METRICS.len()],
    errors: u64,
}

/// Adds a run's result to the row that it belongs to.
pub(crate) fn add(rows: &mut Vec<Row>, case: Case, value_size: u32, result: &Value) -> Result<(), String> {
    if result.get("values_wrong") != Some(&json!(0)) {
        return Err(format!("{} returned wrong values: {result}", case.target.name()));
    }
    let position = rows.iter().position(|row| row.case == case).unwrap_or_else(|| {
        rows.push(Row { case, value_size, metrics: Default::default(), errors: 0 });
        rows.len() - 1
    });
    let row = &mut rows[position];
    for ((name, ..), values) in METRICS.iter().zip(&mut row.metrics) {
        values.extend(result.get(name).and_then(Value::as_f64));
    }
    let errors = result.get("errors").and_then(Value::as_object);
    row.errors += errors.into_iter().flat_map(Map::values).filter_map(Value::as_u64).sum::<u64>();
    Ok(())
}

/// The rows as JSON.
pub(crate) fn json(rows: &[Row]) -> Value {
    rows.iter()
        .map(|row| {
            let mut fields = Map::from_iter([
                ("target".to_owned(), json!(row.case.target.name())),
                ("operation".to_owned(), json!(row.case.operation)),
                ("clients".to_owned(), json!(row.case.clients)),
                ("shared_connections".to_owned(), json!(row.case.connections)),
                ("value_size".to_owned(), json!(row.value_size)),
                ("errors".to_owned(), json!(row.errors)),
                ("rounds".to_owned(), json!(row.metrics[0].len())),
            ]);
            for ((name, ..), values) in METRICS.iter().zip(&row.metrics) {
                fields.insert((*name).to_owned(), json!(median(values)));
            }
            Value::Object(fields)
        })
        .collect()
}

/// Prints the rows as a table.
pub(crate) fn print_table(rows: &[Row]) {
    let metrics = METRICS.map(|(_, head, _)| head);
    let header =
        [&["operation", "clients", "shared connections", "target"][..], &metrics, &["errors"]].concat();
    let cells = rows.iter().map(|row| {
        let Case { operation, clients, connections, target } = &row.case;
        let connections = connections.map_or_else(|| "-".to_owned(), |count| count.to_string());
        let mut cells = vec![operation.clone(), clients.to_string(), connections, target.name().to_owned()];
        for ((name, _, digits), values) in METRICS.iter().zip(&row.metrics) {
            let value = median(values).map(|value| match *name {
                "server_memory_bytes" => value / f64::from(1 << 20),
                _ => value,
            });
            cells.push(value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}")));
        }
        cells.push(row.errors.to_string());
        cells
    });
    println!("{}", crate::table::format(&header, cells));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(rate: f64, wrong: u64) -> Value {
        json!({ "ops_per_second": rate, "p50_us": 5, "values_wrong": wrong, "errors": { "TIMEOUT": 2 } })
    }

    fn case(target: Target) -> Case {
        Case { operation: "put".to_owned(), clients: 64, connections: None, target }
    }

    #[test]
    fn runs_with_shared_connections_get_a_separate_row() {
        let mut rows = Vec::new();
        for connections in [None, Some(3), None, Some(3)] {
            add(&mut rows, Case { connections, ..case(Target::KritaGrpc) }, 100, &result(1.0, 0)).unwrap();
        }
        let json = json(&rows);
        assert_eq!(
            (rows.len(), &json[1]["shared_connections"], &json[1]["rounds"]),
            (2, &json!(3), &json!(2))
        );
    }

    #[test]
    fn json_rows_have_medians_and_all_fields() {
        let mut rows = Vec::new();
        for rate in [30.0, 10.0, 20.0] {
            add(&mut rows, case(Target::Etcd), 100, &result(rate, 0)).unwrap();
        }
        add(&mut rows, case(Target::Krita), 100, &result(7.0, 0)).unwrap();
        assert!(add(&mut rows, case(Target::Krita), 100, &result(7.0, 1)).is_err());
        let json = json(&rows);
        let first = &json[0];
        assert_eq!((&first["target"], &first["operation"]), (&json!("etcd"), &json!("put")));
        assert_eq!((&first["ops_per_second"], &first["errors"]), (&json!(20.0), &json!(6)));
        assert_eq!((json.as_array().unwrap().len(), &json[1]["target"]), (2, &json!("krita")));
        for field in [
            "target",
            "operation",
            "clients",
            "value_size",
            "ops_per_second",
            "p50_us",
            "p99_us",
            "p999_us",
            "server_cpu_us_per_op",
            "flushes_per_second",
            "disk_bytes_per_user_byte",
        ] {
            assert!(first.get(field).is_some(), "{field}");
        }
        assert_eq!(first["flushes_per_second"], Value::Null, "an unmeasured metric is null");
    }
}
