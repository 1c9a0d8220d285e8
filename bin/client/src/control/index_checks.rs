//! The part of `kritactl verify` that checks each index against the keys of each shard.

use std::io::{self, Write};

use kritaclient::blocking::Client;
use kritaclient::{Error, IndexCheck};
use serde_json::{Value, json};

use crate::output::{Style, shown};

/// The results for all indexes.
pub(super) struct IndexChecks(Result<Vec<Checked>, Error>);

/// The results for one index, by shard.
struct Checked {
    name: String,
    shards: Vec<(u32, Result<IndexCheck, Error>)>,
}

impl IndexChecks {
    /// Checks every index on these shards.
    pub(super) fn run(client: &Client, shards: &[u32]) -> Self {
        let check = |name: String| Checked { shards: client.verify_index_on(&name, shards.to_vec()), name };
        // Get the indexes from the cluster state, because a request to list them fails on a release without index
        // support.
        let state = client.read_cluster(true);
        Self(state.map(|state| state.indexes.into_iter().map(|index| check(index.name)).collect()))
    }

    /// Whether an index lacks the entry for a key.
    pub(super) fn found_corruption(&self) -> bool {
        self.0.iter().flatten().any(|index| index.sum(|check| check.missing) > 0)
    }

    /// Whether a check failed to run. A shard that is still building its index does not count as a failure, because
    /// queries do not use that index.
    pub(super) fn is_incomplete(&self) -> bool {
        self.0.as_ref().map_or(true, |indexes| indexes.iter().any(|index| index.failures() > 0))
    }

    /// Writes a line for each problem, and one for each index.
    pub(super) fn write_text(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        match &self.0 {
            Ok(indexes) => indexes.iter().try_for_each(|index| index.write_text(out, style)),
            Err(error) => writeln!(out, "indexes not checked: {error}"),
        }
    }

    /// Adds the results to the command's result, unless the cluster has no indexes.
    pub(super) fn add_to(&self, result: &mut Value) {
        match &self.0 {
            Ok(indexes) if indexes.is_empty() => {}
            Ok(indexes) => result["indexes"] = indexes.iter().map(Checked::to_json).collect(),
            Err(error) => result["indexes_error"] = error.to_string().into(),
        }
    }
}

impl Checked {
    fn checks(&self) -> impl Iterator<Item = &IndexCheck> {
        self.shards.iter().filter_map(|(_, check)| check.as_ref().ok())
    }

    fn sum(&self, of: fn(&IndexCheck) -> u64) -> u64 {
        self.checks().map(of).sum()
    }

    fn failures(&self) -> usize {
        self.shards.len() - self.checks().count()
    }

    fn building(&self) -> u64 {
        self.sum(|check| check.is_building.into())
    }

    fn write_text(&self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        let name = &self.name;
        for (shard, check) in &self.shards {
            match check {
                Ok(check) if check.missing == 0 => {}
                Ok(check) => {
                    let (word, keys) =
                        (style.bad("INCOMPLETE"), missing_keys(check).collect::<Vec<_>>().join(", "));
                    writeln!(
                        out,
                        "index {name}  shard {shard}  {word}: it lacks {} keys, such as {keys}",
                        check.missing
                    )?;
                }
                Err(error) => writeln!(out, "index {name}  shard {shard}  not checked: {error}")?,
            }
        }
        let (keys, missing) = (self.sum(|check| check.keys), self.sum(|check| check.missing));
        write!(out, "index {name}: {keys} keys checked, {missing} missing")?;
        if self.building() > 0 {
            write!(out, ", {} shards still building", self.building())?;
        }
        if self.failures() > 0 {
            write!(out, ", {} shards not checked", self.failures())?;
        }
        writeln!(out, "{}", if missing > 0 { "; drop the index and create it again" } else { "" })
    }

    fn to_json(&self) -> Value {
        json!({
            "name": self.name,
            "keys": self.sum(|check| check.keys),
            "missing": self.sum(|check| check.missing),
            "missing_keys": self.checks().flat_map(missing_keys).collect::<Vec<_>>(),
            "shards_building": self.building(),
            "shards_open": self.failures(),
        })
    }
}

fn missing_keys(check: &IndexCheck) -> impl Iterator<Item = String> {
    check.missing_keys.iter().map(|key| shown(key).into_owned())
}

#[cfg(test)]
mod tests {
    use kritaclient::ErrorCode;

    use super::*;

    fn checks(second: Result<IndexCheck, Error>) -> IndexChecks {
        let shards = vec![(1, Ok(IndexCheck::default())), (2, second)];
        IndexChecks(Ok(vec![Checked { name: "by_email".to_owned(), shards }]))
    }

    #[test]
    fn key_missing_from_an_index_is_reported_as_corruption() {
        let mut check = IndexCheck::default();
        (check.keys, check.missing, check.missing_keys) = (5, 1, vec!["acct/ann".into()]);
        let (checks, mut out) = (checks(Ok(check)), Vec::new());
        checks.write_text(&mut out, Style::PLAIN).unwrap();
        assert!(checks.found_corruption());
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "index by_email  shard 2  INCOMPLETE: it lacks 1 keys, such as acct/ann\n\
             index by_email: 5 keys checked, 1 missing; drop the index and create it again\n"
        );
    }

    #[test]
    fn unreachable_shard_leaves_the_check_incomplete() {
        assert!(checks(Err(Error::new(ErrorCode::Unavailable, "no leader"))).is_incomplete());
        assert!(!checks(Ok(IndexCheck::default())).is_incomplete());
    }
}
