//! The values of the configuration key `pin_cpus`, which both a node and `kritactl doctor` read.

use std::collections::BTreeSet;

/// CPU numbers are below this limit, which is the size of the C library's CPU set.
pub const CPUS_MAX: usize = 1024;

/// Whether a node pins each core's thread to one CPU.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Pinning {
    /// Only if the node seems to have its CPUs to itself.
    #[default]
    Auto,
    /// Always, to CPUs that the node chooses.
    On,
    /// Never.
    Off,
    /// Core n runs on the CPU at index n. The list is not empty, and has no duplicates.
    Cpus(Vec<usize>),
}

impl Pinning {
    /// The valid values, for the manual and for error messages.
    pub const FORM: &'static str = "auto, on, off, or distinct CPU numbers below 1024, such as \"2-7,10\"";

    /// Parses a value; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        match text.trim() {
            "auto" => Some(Self::Auto),
            "on" | "true" => Some(Self::On),
            "off" | "false" => Some(Self::Off),
            list => parse_cpus(list).map(Self::Cpus),
        }
    }

    /// The number of CPUs, if they are listed.
    pub fn listed(&self) -> Option<usize> {
        match self {
            Self::Cpus(cpus) => Some(cpus.len()),
            Self::Auto | Self::On | Self::Off => None,
        }
    }
}

/// Parses a list of CPUs in the notation of Linux, such as `0-3,8`, and keeps its order. Returns `None` if the list is
/// malformed or empty, or names a CPU twice.
pub fn parse_cpus(text: &str) -> Option<Vec<usize>> {
    let number = |digits: &str| digits.trim().parse::<usize>().ok().filter(|cpu| *cpu < CPUS_MAX);
    let (mut cpus, mut seen) = (Vec::new(), BTreeSet::new());
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let range = number(first)?..=number(last)?;
        if range.is_empty() || !range.clone().all(|cpu| seen.insert(cpu)) {
            return None;
        }
        cpus.extend(range);
    }
    Some(cpus)
}

/// Formats CPUs as [`parse_cpus`] reads them.
pub fn format_cpus(cpus: &[usize]) -> String {
    let runs = cpus.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_list_keeps_its_order() {
        assert_eq!(Pinning::parse("8, 2-4,0\n"), Some(Pinning::Cpus(vec![8, 2, 3, 4, 0])));
        assert_eq!(format_cpus(&[8, 2, 3, 4, 0]), "8,2-4,0");
    }

    #[test]
    fn malformed_cpu_lists_are_rejected() {
        for text in ["", "yes", "1,", "-1", "3-2", "1-2-3", "0-3,2", "1024", "0-99999999999999999999"] {
            assert_eq!(Pinning::parse(text), None, "{text:?}");
        }
    }
}
