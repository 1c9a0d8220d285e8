//! The `kritaclient` command. It is linked into the module, so that installing the package also installs the command.

use std::ffi::OsString;

use krita_cli::data::{Arguments, run};
use pyo3::prelude::*;

/// Runs the command and exits the process with its exit code. The first argument is the program's name.
#[pyfunction]
pub(crate) fn run_command(py: Python<'_>, arguments: Vec<OsString>) {
    py.detach(|| {
        krita_cli::start::main_from(arguments, "kritaclient", |arguments: &Arguments| arguments.output, run)
    })
}
