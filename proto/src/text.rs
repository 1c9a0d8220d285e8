//! Decodes text files as editors and shells save them. Nodes and clients read the same files, such as `krita.yaml`,
//! so they must detect the same encodings.

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Why a file is not valid text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidText {
    /// The file starts like UTF-16, but is malformed.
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

/// Detects UTF-16 from the first bytes of a file, which must be a byte-order mark or a UTF-16 encoded ASCII character.
pub fn detect_utf16(head: &[u8]) -> Option<&'static Encoding> {
    match head {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Some(UTF_16LE),
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Some(UTF_16BE),
        _ => None,
    }
}

/// Decodes a file in UTF-8 or UTF-16, and removes its byte-order mark if it has one.
///
/// # Errors
/// The file is malformed or has another encoding.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let encoding = detect_utf16(bytes).unwrap_or(UTF_8);
    let (text, is_malformed) = encoding.decode_with_bom_removal(bytes);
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
    fn unicode_is_decoded_with_or_without_a_byte_order_mark() {
        let text = "zone: Zürich 🏔\n";
        for saved in [text.to_owned(), format!("\u{feff}{text}")] {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
            for bytes in [saved.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
            }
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
