//! Checks strict serializability: whether one order of the transactions explains their reads and respects real time.
//!
//! Each key holds a list. Transactions only append to lists, and each value is unique. A read therefore reveals the
//! order of the appends, which gives these dependencies:
//!
//! - the writer of a value precedes the writer of the next value;
//! - the writer of the last value in a read precedes the reader;
//! - a reader precedes the writer of the first value that it did not see;
//! - a transaction that ended precedes one that began later.
//!
//! A cycle means that there is no such order. The method is that of Elle (Kingsbury and Alvaro, "Elle: Inferring
//! Isolation Anomalies from Experimental Observations", VLDB 2020).

use std::collections::BTreeMap;

/// A transaction as its client knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transaction {
    /// When the transaction began, in any unit.
    pub began: u64,
    /// When its outcome was known, in the same unit.
    pub ended: u64,
    /// The lists that the transaction read before its first append.
    pub reads: Vec<(String, Vec<u64>)>,
    /// The values that the transaction appended, each with its key.
    pub appends: Vec<(String, u64)>,
    /// How it ended.
    pub outcome: Outcome,
}

/// How a transaction ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It was applied.
    Applied,
    /// It was not applied, and never will be.
    NotApplied,
    /// The outcome is unknown. The transaction counts as applied only if another one reads one of its appends.
    Unknown,
}

/// Checks that the applied transactions have a valid order.
///
/// # Errors
/// A description of the anomaly.
pub fn check(history: &[Transaction]) -> Result<(), String> {
    let writers = writers(history)?;
    let lists = lists(history)?;
    let was_read = |(key, value): &(String, u64)| lists.get(key).is_some_and(|list| list.contains(value));
    let is_applied = |transaction: &Transaction| match transaction.outcome {
        Outcome::Applied => true,
        Outcome::NotApplied => false,
        Outcome::Unknown => transaction.appends.iter().any(was_read),
    };
    // The graph has one node for each transaction, and one for each end time.
    let mut graph = Graph::new(2 * history.len());
    for (key, list) in &lists {
        let mut before = None;
        for value in list {
            let Some(writer) = writers.get(&(key.clone(), *value)).copied() else {
                return Err(format!("{key} has {value}, which no transaction appended"));
            };
            if !is_applied(&history[writer]) {
                return Err(format!(
                    "{key} has {value} of a transaction that was not applied: {:?}",
                    history[writer]
                ));
            }
            if let Some(before) = before.replace(writer) {
                graph.add(before, writer);
            }
        }
        // An append that was never read is ordered after the last value that was read, and after every reader of the
        // whole list.
        let is_unseen = |(appended, value): &(String, u64)| appended == key && !list.contains(value);
        let appended_unseen = |index: &usize| history[*index].appends.iter().any(is_unseen);
        let applied = || (0..history.len()).filter(|index| is_applied(&history[*index]));
        for unseen in applied().filter(appended_unseen) {
            let saw_all = |index: &usize| {
                history[*index].reads.iter().any(|(read, values)| read == key && values == list)
            };
            before
                .into_iter()
                .chain(applied().filter(saw_all))
                .for_each(|earlier| graph.add(earlier, unseen));
        }
    }
    for (reader, transaction) in history.iter().enumerate().filter(|(_, transaction)| is_applied(transaction))
    {
        for (key, read) in &transaction.reads {
            let writer_at = |index: usize| {
                let value = lists.get(key).and_then(|list| list.get(index))?;
                writers.get(&(key.clone(), *value)).copied()
            };
            if let Some(last) = read.len().checked_sub(1).and_then(writer_at) {
                graph.add(last, reader);
            }
            if let Some(next) = writer_at(read.len()) {
                graph.add(reader, next);
            }
        }
    }
    add_real_time(&mut graph, history, is_applied);
    match graph.cycle() {
        None => Ok(()),
        Some(cycle) => {
            let transactions = cycle.into_iter().filter_map(|node| history.get(node));
            let lines: Vec<String> = transactions.map(|transaction| format!("{transaction:?}")).collect();
            Err(format!("these transactions form a dependency cycle:\n{}", lines.join("\n")))
        }
    }
}

/// Maps each appended value to its transaction.
fn writers(history: &[Transaction]) -> Result<BTreeMap<(String, u64), usize>, String> {
    let mut writers = BTreeMap::new();
    for (index, transaction) in history.iter().enumerate() {
        for append in &transaction.appends {
            if writers.insert(append.clone(), index).is_some() {
                return Err(format!("the test appends {append:?} twice"));
            }
        }
    }
    Ok(writers)
}

/// Returns the longest list that was read for each key. All other reads of the key must agree with that list.
fn lists(history: &[Transaction]) -> Result<BTreeMap<String, Vec<u64>>, String> {
    let mut lists: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    // The reads of a transaction that was not applied must be valid too.
    for (key, read) in history.iter().flat_map(|transaction| &transaction.reads) {
        let longest = lists.entry(key.clone()).or_default();
        let (shorter, longer) =
            if read.len() > longest.len() { (&*longest, read) } else { (read, &*longest) };
        if !longer.starts_with(shorter) {
            return Err(format!("{key} was read as {read:?} and as {longest:?}"));
        }
        if read.len() > longest.len() {
            longest.clone_from(read);
        }
    }
    Ok(lists)
}

/// Adds the real-time order as a chain of end times. Each applied transaction precedes its own end time, and each
/// transaction follows the last end time before its start.
fn add_real_time(graph: &mut Graph, history: &[Transaction], is_applied: impl Fn(&Transaction) -> bool) {
    let mut ends: Vec<(u64, usize)> = Vec::new();
    for (index, transaction) in history.iter().enumerate() {
        if transaction.outcome == Outcome::Applied {
            ends.push((transaction.ended, index));
        }
    }
    ends.sort_unstable();
    let time_node = |index: usize| history.len() + index;
    for (index, (_, transaction)) in ends.iter().enumerate() {
        graph.add(*transaction, time_node(index));
        if index > 0 {
            graph.add(time_node(index - 1), time_node(index));
        }
    }
    for (index, transaction) in history.iter().enumerate().filter(|(_, transaction)| is_applied(transaction))
    {
        let ended_before = ends.partition_point(|(ended, _)| *ended < transaction.began);
        if ended_before > 0 {
            graph.add(time_node(ended_before - 1), index);
        }
    }
}

/// The dependency graph: for each node, the nodes that must follow it.
struct Graph(Vec<Vec<usize>>);

impl Graph {
    fn new(nodes: usize) -> Self {
        Self(vec![Vec::new(); nodes])
    }

    fn add(&mut self, from: usize, to: usize) {
        if from != to {
            self.0[from].push(to);
        }
    }

    /// The nodes of a cycle, if there is one.
    fn cycle(&self) -> Option<Vec<usize>> {
        #[derive(Clone, Copy, PartialEq)]
        enum Mark {
            New,
            OnPath,
            Done,
        }
        let mut marks = vec![Mark::New; self.0.len()];
        for start in 0..self.0.len() {
            if marks[start] != Mark::New {
                continue;
            }
            // Each node on the path, with the next edge to follow.
            let mut path = vec![(start, 0)];
            marks[start] = Mark::OnPath;
            while let Some((node, edge)) = path.last_mut() {
                let Some(next) = self.0[*node].get(*edge).copied() else {
                    marks[*node] = Mark::Done;
                    path.pop();
                    continue;
                };
                *edge += 1;
                match marks[next] {
                    Mark::New => {
                        marks[next] = Mark::OnPath;
                        path.push((next, 0));
                    }
                    Mark::OnPath => {
                        let nodes = path.iter().map(|(node, _)| *node);
                        return Some(nodes.skip_while(|node| *node != next).collect());
                    }
                    Mark::Done => {}
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a transaction such as `a=1,2 b= | a+3`: its reads, and then its appends.
    fn transaction(time: (u64, u64), text: &str, outcome: Outcome) -> Transaction {
        let (reads, appends) = text.split_once('|').expect("a bar");
        let read = |word: &str| {
            let (key, list) = word.split_once('=').expect("a list");
            let values = list.split(',').filter(|value| !value.is_empty());
            (key.to_owned(), values.map(|value| value.parse().expect("a number")).collect())
        };
        let append = |word: &str| {
            let (key, value) = word.split_once('+').expect("a value");
            (key.to_owned(), value.parse().expect("a number"))
        };
        Transaction {
            began: time.0,
            ended: time.1,
            reads: reads.split_whitespace().map(read).collect(),
            appends: appends.split_whitespace().map(append).collect(),
            outcome,
        }
    }

    fn check_script(history: &[(u64, u64, &str)]) -> Result<(), String> {
        let transactions = history.iter().map(|(began, ended, text)| {
            let (text, outcome) = match text.strip_prefix('?') {
                Some(text) => (text, Outcome::Unknown),
                None => match text.strip_prefix('!') {
                    Some(text) => (text, Outcome::NotApplied),
                    None => (*text, Outcome::Applied),
                },
            };
            transaction((*began, *ended), text, outcome)
        });
        check(&transactions.collect::<Vec<_>>())
    }

    #[test]
    fn serializable_histories_pass() {
        check_script(&[(0, 1, "a= | a+1"), (2, 3, "a=1 | a+2 b+1"), (4, 5, "a=1,2 b=1 |")]).unwrap();
        check_script(&[(0, 1, "a= | a+1"), (2, 3, "a=1 | a+2")]).unwrap();
        // Concurrent transactions may take either order.
        check_script(&[(0, 9, "a= | b+1"), (0, 9, "b=1 | a+1"), (10, 11, "a=1 b=1 |")]).unwrap();
        // A later read shows that a transaction with an unknown outcome was applied.
        check_script(&[(0, 1, "?a= | a+1"), (2, 3, "a= |"), (4, 5, "a=1 |")]).unwrap();
        check_script(&[(0, 1, "!a= | a+1"), (0, 1, "a= | a+2"), (2, 3, "a=2 |")]).unwrap();
    }

    #[test]
    fn isolation_anomalies_are_detected() {
        for (name, history) in [
            ("a lost update", &[(0, 9, "a= | a+1"), (0, 9, "a= | a+2"), (10, 11, "a=1,2 |")][..]),
            ("write skew", &[(0, 9, "a= b= | a+1"), (0, 9, "a= b= | b+1"), (10, 11, "a=1 b=1 |")]),
            ("each has seen the other", &[(0, 9, "b=1 | a+1"), (0, 9, "a=1 | b+1")]),
            ("half a transaction", &[(0, 9, "| a+1 b+1"), (0, 9, "a=1 b= |"), (10, 11, "a=1 b=1 |")]),
            ("an older state after a newer one", &[(0, 1, "| a+1"), (2, 3, "a= |"), (4, 5, "a=1 |")]),
            ("two orders", &[(0, 9, "| a+1"), (0, 9, "| a+2"), (0, 9, "a=1,2 |"), (0, 9, "a=2,1 |")]),
            ("an append that is gone", &[(0, 1, "| a+1"), (2, 3, "a= |")]),
            ("a read of an aborted write", &[(0, 1, "!| a+1"), (2, 3, "a=1 |")]),
            ("a value that was never written", &[(2, 3, "a=1 |")]),
            (
                "a report that is too late for one and too early for the other",
                &[(0, 1, "| a+1"), (2, 3, "| b+1"), (0, 9, "a= b=1 |"), (10, 11, "a=1 |")],
            ),
        ] {
            assert!(check_script(history).is_err(), "{name}");
        }
    }
}
