//! The cursor of a REST or gRPC scan. It is stateless: any node accepts it, at any time.
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | The format version |
//! | 4 | A checksum of the scan's range |
//! | 8 | Zeros. A node of 0.4.0 has the ID of its pinned views here, and takes 0 for none. |
//! | varies | The last key that was returned |

use krita_node_failure::Failure;
use krita_proto::routing::KEY_BYTES_MAX;

/// The first byte of a cursor.
pub const VERSION: u8 = 2;

/// Binds a cursor to the range of its scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeChecksum(pub [u8; 4]);

impl RangeChecksum {
    /// The cursor that resumes the scan after the key `last`.
    pub fn cursor_after(self, last: &[u8]) -> Vec<u8> {
        [&[VERSION][..], &self.0[..], &[0; 8][..], last].concat()
    }

    /// The key after which `cursor` resumes the scan.
    pub fn last_key(self, cursor: &[u8]) -> Result<&[u8], Failure> {
        let rest = cursor.strip_prefix(&[VERSION]).ok_or_else(invalid)?;
        let (checksum, rest) = rest.split_first_chunk::<4>().ok_or_else(invalid)?;
        let last =
            rest.get(8..).filter(|last| (1..=KEY_BYTES_MAX).contains(&last.len())).ok_or_else(invalid)?;
        if *checksum != self.0 {
            return Err(Failure::invalid(
                "the cursor belongs to a different range: keep the prefix, start, end and direction of its scan",
            ));
        }
        Ok(last)
    }
}

/// The error for a malformed cursor.
pub fn invalid() -> Failure {
    Failure::invalid("invalid cursor: pass a cursor exactly as a scan returned it")
}
