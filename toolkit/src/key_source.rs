//! Reads the master keys of encryption at rest from a file or a command, for `kritad` and `kritactl debug`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TEXT_BYTES_MAX: u64 = 64 << 10;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the content of the file, or else the output of the shell command; `None` if neither is given.
///
/// # Errors
/// The file is unreadable, or the command fails. The message quotes neither the command nor its output.
pub fn read(file: Option<&Path>, command: Option<&str>) -> Result<Option<String>, String> {
    match (file, command) {
        (Some(path), _) => File::open(path)
            .and_then(read_text)
            .map(Some)
            .map_err(|error| format!("cannot read the encryption key from {}: {error}", path.display())),
        (None, Some(command)) => run(command, COMMAND_TIMEOUT)
            .map(Some)
            .map_err(|error| format!("cannot get the encryption key from its command: {error}")),
        (None, None) => Ok(None),
    }
}

fn read_text(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.take(TEXT_BYTES_MAX).read_to_end(&mut bytes)?;
    // The parser rejects a binary key, and explains the format.
    let text = krita_proto::text::decode(&bytes).unwrap_or_default();
    // In a rotation, two files may have been concatenated, each with its byte-order mark.
    Ok(text.replace('\u{feff}', "\n"))
}

fn run(command: &str, timeout: Duration) -> io::Result<String> {
    let mut child =
        Command::new("/bin/sh").args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let output = collect(&mut child, timeout);
    let _already_ended = child.kill();
    child.wait()?;
    output
}

fn collect(child: &mut Child, timeout: Duration) -> io::Result<String> {
    let stdout = child.stdout.take().expect("the output is piped");
    let reader = std::thread::Builder::new().spawn(move || read_text(stdout))?;
    let began = Instant::now();
    while began.elapsed() < timeout {
        match child.try_wait()? {
            Some(status) if !status.success() => {
                return Err(io::Error::other(format!("it failed ({status})")));
            }
            Some(_) if reader.is_finished() => return reader.join().expect("reading does not panic"),
            Some(_) | None => std::thread::sleep(POLL_INTERVAL),
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("it did not finish within {} s", timeout.as_secs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_may_have_byte_order_marks() {
        let text = "\u{feff}new\r\n\u{feff}old\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), utf16.as_slice()] {
            assert_eq!(Vec::from_iter(read_text(bytes).unwrap().split_whitespace()), ["new", "old"]);
        }
    }

    #[test]
    fn only_a_command_that_succeeds_in_time_supplies_a_key() {
        assert_eq!(read(None, Some("echo secret")), Ok(Some("secret\n".to_owned())));
        let error = read(None, Some("echo secret; exit 3")).unwrap_err();
        assert!(error.contains("exit status: 3") && !error.contains("secret"), "{error}");
        assert_eq!(run("exec sleep 60", POLL_INTERVAL).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
