//! Generates shell completions and man pages from the clap definitions.

use std::path::{Path, PathBuf};

use clap::Command;

/// Returns the completions of a command for a shell.
pub fn completions(mut command: Command, shell: clap_complete::Shell) -> Vec<u8> {
    let (name, mut script) = (command.get_name().to_owned(), Vec::new());
    clap_complete::generate(shell, &mut command, name, &mut script);
    script
}

/// Writes the man pages of a command and of its subcommands into a folder. Returns their paths, or a message.
pub fn manual(command: Command, folder: &Path) -> Result<Vec<PathBuf>, String> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let written = std::fs::create_dir_all(folder).and_then(|()| pages(&command, folder));
    written.map_err(|error| format!("cannot write man pages to {}: {error}", folder.display()))
}

/// Writes one page for a command, and one for each subcommand.
fn pages(command: &Command, folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = vec![clap_mangen::Man::new(command.clone()).generate_to(folder)?];
    for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
        paths.extend(pages(below, folder)?);
    }
    Ok(paths)
}
