//! A node's encryption at rest, as `NodeStatusReply` reports it among the named values of its diagnostics. Support
//! bundles and the released client types include those.

use crate::v1;

const NAMES: [&str; 3] = ["encryption_data_key", "encryption_plaintext_bytes", "encryption_old_key_bytes"];

/// How far a node has encrypted its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EncryptionStatus {
    /// The number of the data key for new files.
    pub data_key: u64,
    /// The size of the files that are not encrypted yet.
    pub plaintext_bytes: u64,
    /// The size of the files with an earlier data key.
    pub old_key_bytes: u64,
}

impl EncryptionStatus {
    /// Reads the status; `None` if the node does not encrypt its files.
    pub fn of(diagnostics: &v1::NodeDiagnostics) -> Option<Self> {
        let number =
            |name: &str| diagnostics.config.iter().find(|it| it.name == name)?.value.parse::<u64>().ok();
        let [data_key, plaintext_bytes, old_key_bytes] = NAMES.map(number);
        Some(Self { data_key: data_key?, plaintext_bytes: plaintext_bytes?, old_key_bytes: old_key_bytes? })
    }

    /// Adds the status to a node's diagnostics.
    pub fn add_to(self, diagnostics: &mut v1::NodeDiagnostics) {
        for (name, value) in NAMES.into_iter().zip([self.data_key, self.plaintext_bytes, self.old_key_bytes])
        {
            diagnostics.config.push(v1::NamedValue { name: name.to_owned(), value: value.to_string() });
        }
    }
}
