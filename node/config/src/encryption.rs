//! The settings of encryption at rest, and their validation.

use std::fmt;
use std::path::PathBuf;

use super::{Errors, Values};

/// The settings of encryption at rest. It is on if there is a key file or a key command.
#[derive(Clone, PartialEq, Eq)]
pub struct Encryption {
    /// The file with the master keys.
    pub key_file: Option<PathBuf>,
    /// The shell command that prints the master keys. It may hold credentials, so `Debug` omits it.
    pub key_command: Option<String>,
    /// The lowest number that the current data key may have.
    pub data_key: u32,
}

impl Encryption {
    /// Whether there is a source of master keys.
    pub fn is_on(&self) -> bool {
        self.key_file.is_some() || self.key_command.is_some()
    }
}

impl fmt::Debug for Encryption {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Encryption").field("key_file", &self.key_file).finish_non_exhaustive()
    }
}

pub(super) fn encryption(values: &Values<'_>, errors: &mut Errors<'_>) -> Encryption {
    const FILE: &str = "encryption_key_file";
    const COMMAND: &str = "encryption_key_command";
    // `Values::optional` would take the value `auto` for unset, and so leave the data unencrypted.
    let is_set = |name: &str| !values.text(name).is_empty();
    if is_set(FILE) && is_set(COMMAND) {
        errors.report(&[FILE, COMMAND], "set only one of encryption_key_file and encryption_key_command");
    }
    if !is_set(FILE) && !is_set(COMMAND) && [FILE, COMMAND].iter().any(|it| values.given.contains_key(it)) {
        errors.report(&[FILE, COMMAND], "the master key's source is empty: set it, or remove the setting");
    }
    Encryption {
        key_file: is_set(FILE).then(|| values.path(FILE)),
        key_command: is_set(COMMAND).then(|| values.text(COMMAND).to_owned()),
        data_key: values.number_u32("encryption_data_key"),
    }
}
