//! A node's I/O backend, as `NodeStatusReply` reports it. The backend is among the named values of its diagnostics,
//! where released programs read it.

use crate::v1;

const BACKEND: &str = "io_backend";
const REASON: &str = "io_backend_reason";

/// The I/O backend that a node uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IoStatus<'a> {
    /// The backend's name, as in the configuration.
    pub backend: &'a str,
    /// Why the node has chosen it, as human-readable text.
    pub reason: &'a str,
}

impl<'a> IoStatus<'a> {
    /// Reads the backend from a node's status. Nodes of earlier releases report none.
    pub fn of(status: &'a v1::NodeStatusReply) -> Option<Self> {
        let diagnostics = status.diagnostics.as_ref()?;
        Some(Self { backend: diagnostics.value(BACKEND)?, reason: diagnostics.value(REASON)? })
    }

    /// Adds the backend to a node's status.
    pub fn add_to(self, status: &mut v1::NodeStatusReply) {
        let entries = [(BACKEND, self.backend), (REASON, self.reason)]
            .map(|(name, value)| v1::NamedValue { name: name.to_owned(), value: value.to_owned() });
        status.diagnostics.get_or_insert_default().config.extend(entries);
    }
}

impl v1::NodeDiagnostics {
    /// The value of the first entry of `config` with this name.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.config.iter().find(|entry| entry.name == name).map(|entry| entry.value.as_str())
    }
}
