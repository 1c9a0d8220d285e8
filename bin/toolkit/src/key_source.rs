//! Reads the master keys of encryption at rest from a file or a command, for `kritad` and `kritactl debug`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub use zeroize::Zeroizing;

const TEXT_BYTES_MAX: usize = 64 << 10;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the content of the file, or else the output of the shell command; `None` if neither is given.
///
/// # Errors
/// The file is unreadable, or the command fails. The message quotes neither the command nor its output.
pub fn read(file: Option<&Path>, command: Option<&str>) -> Result<Option<Zeroizing<String>>, String> {
    let mut buffer = Buffer::new();
    match (file, command) {
        (Some(path), _) => File::open(path)
            .and_then(|mut file| buffer.fill(&mut file))
            .map_err(|error| format!("cannot read the encryption key from {}: {error}", path.display()))?,
        (None, Some(command)) => run(command, COMMAND_TIMEOUT, &mut buffer)
            .map_err(|error| format!("cannot get the encryption key from its command: {error}"))?,
        (None, None) => return Ok(None),
    }
    Ok(Some(buffer.text()))
}

/// Has a fixed size, because a buffer that grows leaves copies of the keys behind.
struct Buffer {
    bytes: Zeroizing<Vec<u8>>,
    length: usize,
}

impl Buffer {
    fn new() -> Self {
        Self { bytes: Zeroizing::new(vec![0; TEXT_BYTES_MAX]), length: 0 }
    }

    /// Reads until the source ends, fails, or has filled the buffer.
    fn fill(&mut self, source: &mut impl Read) -> io::Result<()> {
        loop {
            match source.read(&mut self.bytes[self.length..]) {
                Ok(0) => return Ok(()),
                Ok(count) => self.length += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn text(&self) -> Zeroizing<String> {
        // The parser rejects a binary key, and explains the format.
        Zeroizing::new(krita_proto::text::decode(&self.bytes[..self.length]).unwrap_or_default())
    }
}

fn run(command: &str, timeout: Duration, buffer: &mut Buffer) -> io::Result<()> {
    let mut child =
        Command::new("/bin/sh").args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let collected = collect(&mut child, timeout, buffer);
    let _already_ended = child.kill();
    child.wait()?;
    collected
}

/// Does not wait for the end of the pipe, because an agent or a tunnel that the command has started may keep it open.
fn collect(child: &mut Child, timeout: Duration, buffer: &mut Buffer) -> io::Result<()> {
    let mut stdout = child.stdout.take().expect("the output is piped");
    #[cfg(unix)]
    rustix::io::ioctl_fionbio(&stdout, true)?;
    let began = Instant::now();
    while began.elapsed() < timeout {
        // The status comes first, so that the read finds everything that an ended command has printed.
        let status = child.try_wait()?;
        let is_open = match buffer.fill(&mut stdout) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => true,
            filled => filled.map(|()| false)?,
        };
        match status {
            Some(status) if !status.success() => {
                return Err(io::Error::other(format!("it failed ({status})")));
            }
            Some(_) if !is_open || buffer.length > 0 => return Ok(()),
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
        let text = "\u{feff}new\r\nold\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for mut bytes in [text.as_bytes(), utf16.as_slice()] {
            let mut buffer = Buffer::new();
            buffer.fill(&mut bytes).unwrap();
            assert_eq!(Vec::from_iter(buffer.text().split_whitespace()), ["new", "old"]);
        }
    }

    #[test]
    fn command_may_leave_a_process_with_its_output_open() {
        // The loop ends at its first write after the pipe is closed.
        let command = "echo secret; (for i in $(seq 600); do sleep 0.1; printf ' '; done) 2>/dev/null &";
        let mut buffer = Buffer::new();
        run(command, Duration::from_secs(30), &mut buffer).unwrap();
        assert_eq!(buffer.text().trim(), "secret");
    }

    #[test]
    fn only_a_command_that_succeeds_in_time_supplies_a_key() {
        assert_eq!(*read(None, Some("echo secret")).unwrap().unwrap(), "secret\n");
        let error = read(None, Some("echo secret; exit 3")).unwrap_err();
        assert!(error.contains("exit status: 3") && !error.contains("secret"), "{error}");
        assert_eq!(
            run("exec sleep 60", POLL_INTERVAL, &mut Buffer::new()).unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
    }
}
