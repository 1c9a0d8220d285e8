//! Reads the master keys of encryption at rest: at a start, for `--check`, and in a thread while the node runs. That
//! thread offers the node whatever its next start would get. A slow key command therefore delays no other reload.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use krita_node::config::Encryption;
use krita_node::encryption::{SecondRead, SuppliedKeys};
use krita_node::{NodeInput, WRONG_KEY};
use krita_runtime::encryption::{Keyring, MasterKeys, SealedKeyring};
use krita_toolkit::key_source;

use crate::Failure;

/// How often a key file is read.
const FILE_INTERVAL: Duration = Duration::from_millis(500);

/// How often an unchanged file is offered again, which makes the node restore a lost keyring.
const UNCHANGED_INTERVAL: Duration = Duration::from_secs(10);

/// How often a key command runs while its key is usable, and otherwise. A key service may charge for each call.
const COMMAND_INTERVAL: Duration = Duration::from_secs(15 * 60);
const COMMAND_RETRY_INTERVAL: Duration = Duration::from_secs(30);

const NO_KEY: &str =
    "the data is encrypted, but neither encryption_key_file nor encryption_key_command is set";

/// Reads the configured keys; `None` if there is no source.
///
/// # Errors
/// The source fails, or returns no valid key.
pub(crate) fn supply(settings: &Encryption, directory: &Path) -> Result<Option<SuppliedKeys>, String> {
    let Some(keys) = read(settings)? else { return Ok(None) };
    // A command may prompt for a password, so it runs again only if its key is new.
    let is_in_use = || keyring_of(directory).is_some_and(|keyring| keyring.is_current(&keys));
    let second_read = if is_pipe(settings) || (settings.key_command.is_some() && is_in_use()) {
        SecondRead::Skipped
    } else {
        match read(settings) {
            Ok(Some(again)) if again.current() == keys.current() => SecondRead::Same,
            Ok(_) => {
                SecondRead::Failed("the source of the master key returns another key each time".to_owned())
            }
            Err(reason) => SecondRead::Failed(format!("the master key could be read only once: {reason}")),
        }
    };
    Ok(Some(SuppliedKeys { keys, second_read }))
}

/// The result of [`check`].
pub(crate) enum Verdict {
    /// There is nothing to report.
    Good,
    /// The keys were not checked. They may be meant for another machine, or belong to another user.
    Unknown(String),
    /// The directory is encrypted, but no key is configured.
    Unset(String),
    /// The node would not start.
    Bad(String),
}

/// Checks that the configured keys open the data directory. A key command may have side effects, so it runs only if
/// the directory is here and encrypted.
pub(crate) fn check(settings: &Encryption, directory: &Path) -> Verdict {
    let keyring = keyring_of(directory);
    let command = settings.key_command.as_deref().filter(|_| keyring.is_some());
    let text = match key_source::read(settings.key_file.as_deref(), command) {
        Ok(text) => text,
        Err(reason) if keyring.is_some() => return Verdict::Bad(reason),
        Err(reason) => return Verdict::Unknown(reason),
    };
    match (text.map(|text| MasterKeys::parse(&text)), keyring) {
        (Some(Err(reason)), _) => Verdict::Bad(reason.to_owned()),
        (Some(Ok(keys)), Some(keyring)) if keyring.open(&keys).is_none() => {
            Verdict::Bad(WRONG_KEY.to_owned())
        }
        (None, Some(_)) => Verdict::Unset(NO_KEY.to_owned()),
        (Some(Ok(_)), _) | (None, None) => Verdict::Good,
    }
}

/// Starts the thread if the node encrypts. Each message to it is a reload, with the settings that are on disk.
pub(crate) fn watch(input: &Arc<NodeInput>) -> Result<Option<Sender<Encryption>>, Failure> {
    if !input.config.encryption.is_on() {
        return Ok(None);
    }
    let ((sender, reloads), input) = (channel(), input.clone());
    std::thread::Builder::new()
        .name("krita-keys".to_owned())
        .spawn(move || run(&input, &reloads))
        .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))?;
    Ok(Some(sender))
}

fn run(input: &NodeInput, reloads: &Receiver<Encryption>) {
    let (mut settings, directory) = (input.config.encryption.clone(), &input.config.data_directory);
    // The results of the last two rounds.
    let mut seen = [None, None];
    let mut offered_at = Instant::now();
    loop {
        let is_reload = match reloads.recv_timeout(FILE_INTERVAL) {
            Ok(newer) => {
                settings = reloads.try_iter().last().unwrap_or(newer);
                true
            }
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let report = input.encryption.keys();
        let interval = if report.problem.is_some() { COMMAND_RETRY_INTERVAL } else { COMMAND_INTERVAL };
        let is_due = is_reload || settings.key_command.is_none() || offered_at.elapsed() >= interval;
        // An offer that precedes the node's start would replace the keys with which it must start.
        if !is_due || is_pipe(&settings) || report.keys.is_empty() {
            continue;
        }
        let supplied = supply(&settings, directory).and_then(|keys| keys.ok_or_else(|| NO_KEY.to_owned()));
        // A file is offered once it has changed and then stayed the same, because it may be half written.
        let is_new = seen[0] != seen[1] || offered_at.elapsed() >= UNCHANGED_INTERVAL;
        let is_settled = seen[1].as_ref() == Some(&supplied) && is_new;
        if is_reload || is_settled || settings.key_command.is_some() {
            input.encryption.offer(supplied.clone());
            offered_at = Instant::now();
        }
        // The keys of a command are not kept, because a retired one would stay in memory until the next run.
        seen = [seen[1].take(), settings.key_command.is_none().then_some(supplied)];
    }
}

fn read(settings: &Encryption) -> Result<Option<MasterKeys>, String> {
    let text = key_source::read(settings.key_file.as_deref(), settings.key_command.as_deref())?;
    text.map(|text| MasterKeys::parse(&text).map_err(str::to_owned)).transpose()
}

/// Reading a pipe again would return nothing, or block.
fn is_pipe(settings: &Encryption) -> bool {
    settings
        .key_file
        .as_ref()
        .is_some_and(|path| fs::metadata(path).is_ok_and(|it| !it.is_file() && !it.is_dir()))
}

fn keyring_of(directory: &Path) -> Option<SealedKeyring> {
    let (file, read) =
        (directory.join(Keyring::FILE), |file: &Path| SealedKeyring::decode(&fs::read(file).ok()?));
    read(&file).or_else(|| read(&file.with_extension("copy")))
}
