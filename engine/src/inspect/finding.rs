//! The results of an inspection: corruption, and harmless notices.

use serde::Serialize;

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A harmless finding that recovery ignores, such as a torn tail or bytes that nothing refers to. No data is lost.
    Notice,
    /// Written bytes are missing or corrupt. Recovery or a read would fail on them.
    #[serde(rename = "damage")]
    Corruption,
}

/// One problem and its location.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// Its severity.
    pub severity: Severity,
    /// The file's name, without its directory.
    pub file: String,
    /// The offset of the first affected byte.
    pub offset: u64,
    /// A human-readable description.
    pub what: String,
    /// The first and the last known sequence number of the affected batches.
    pub sequences: Option<(u64, u64)>,
}

/// Most findings of each severity that are kept; the others are only counted.
pub const FINDINGS_MAX: usize = 1_000;

/// The findings of an inspection, in the order of discovery.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Findings {
    kept: Vec<Finding>,
    corruptions: usize,
    notices: usize,
}

impl Findings {
    /// Stores a finding. If too many are already stored, only counts it.
    pub fn add(&mut self, finding: Finding) {
        let count = match finding.severity {
            Severity::Corruption => &mut self.corruptions,
            Severity::Notice => &mut self.notices,
        };
        *count += 1;
        if *count <= FINDINGS_MAX {
            self.kept.push(finding);
        }
    }

    pub(crate) fn add_corruption(&mut self, file: &str, offset: u64, what: impl Into<String>) {
        self.note(Severity::Corruption, file, offset, what, None);
    }

    pub(crate) fn notice(&mut self, file: &str, offset: u64, what: impl Into<String>) {
        self.note(Severity::Notice, file, offset, what, None);
    }

    pub(crate) fn note(
        &mut self,
        severity: Severity,
        file: &str,
        offset: u64,
        what: impl Into<String>,
        sequences: Option<(u64, u64)>,
    ) {
        self.add(Finding { severity, file: file.to_owned(), offset, what: what.into(), sequences });
    }

    /// Adds the findings of another inspection.
    pub fn append(&mut self, other: Findings) {
        let (corruptions, notices) = (other.corruptions, other.notices);
        let kept = |severity| other.kept.iter().filter(|it| it.severity == severity).count();
        let (reports_retained, notices_kept) = (kept(Severity::Corruption), kept(Severity::Notice));
        for finding in other.kept {
            self.add(finding);
        }
        self.corruptions += corruptions - reports_retained;
        self.notices += notices - notices_kept;
    }

    /// The findings that were kept, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Finding> {
        self.kept.iter()
    }

    /// How many findings of a severity there are, including those that were not kept.
    pub fn count(&self, severity: Severity) -> usize {
        match severity {
            Severity::Corruption => self.corruptions,
            Severity::Notice => self.notices,
        }
    }

    /// Whether any finding is corruption.
    pub fn has_corruption(&self) -> bool {
        self.corruptions > 0
    }
}
