//! Decodes text files as editors and shells save them. Nodes and clients read the same files, such as `krita.yaml`,
//! so they must accept the same encodings.

use encoding_rs::{Encoding, UTF_8};

/// Why a file is not valid text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidText {
    /// The file has NUL characters, which no text has.
    #[error("the file is binary, or UTF-16 without a byte-order mark")]
    Nul,
    /// The file has the byte-order mark of UTF-16, but is malformed.
    #[error("the file is not valid UTF-16")]
    Utf16,
    /// The file is neither UTF-16 nor valid UTF-8.
    #[error("the file is not UTF-8")]
    Utf8 {
        /// The line of the first invalid byte, from 1.
        line: usize,
        /// The column of the first invalid byte, in characters, starting at 1.
        column: usize,
    },
}

/// Decodes a file in UTF-8, or in UTF-16 with a byte-order mark. Removes the mark.
///
/// # Errors
/// The file is malformed or has another encoding.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(InvalidText::Nul);
    }
    if !is_malformed {
        return Ok(text.into_owned());
    }
    if encoding != UTF_8 {
        return Err(InvalidText::Utf16);
    }
    let (valid, _) = UTF_8.decode_with_bom_removal(&bytes[..Encoding::utf8_valid_up_to(bytes)]);
    let last_line = valid.rsplit('\n').next().unwrap_or_default();
    Err(InvalidText::Utf8 { line: valid.matches('\n').count() + 1, column: last_line.chars().count() + 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_utf16_needs_a_byte_order_mark() {
        let text = "zone: Zürich 🏔\n";
        let marked = format!("\u{feff}{text}");
        for saved in [text, &marked] {
            assert_eq!(decode(saved.as_bytes()).as_deref(), Ok(text));
        }
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(bytes));
            assert_eq!(decode(&utf16(&marked)).as_deref(), Ok(text));
            assert_eq!(decode(&utf16(text)), Err(InvalidText::Nul));
        }
    }

    #[test]
    fn truncated_utf16_is_rejected() {
        assert_eq!(decode(b"\xff\xfea"), Err(InvalidText::Utf16));
        assert_eq!(decode(b"\xff\xfe\0\xd8"), Err(InvalidText::Utf16));
    }

    #[test]
    fn invalid_utf8_error_gives_the_line_and_column() {
        assert_eq!(decode(b"\xef\xbb\xbfZ\xfc"), Err(InvalidText::Utf8 { line: 1, column: 2 }));
        assert_eq!(decode(b"a\n\xc3\xa4b\xfc"), Err(InvalidText::Utf8 { line: 2, column: 3 }));
    }
}
