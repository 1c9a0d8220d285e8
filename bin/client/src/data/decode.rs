//! Converts input to UTF-8, as its byte-order mark says. Recognizes common binary formats, and names them in the error.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// How much of a file is examined to detect its format.
const HEAD_BYTES: u64 = 64 * 1024;

/// The error message for invalid UTF-8.
pub(super) const NOT_UTF8: &str = "invalid UTF-8, probably Windows-1252 (\"ANSI\"): save the file as UTF-8, or \
                                   convert it with iconv -f WINDOWS-1252 -t UTF-8";

/// Each compression format's magic number, name, and decompression command.
const COMPRESSED: [(&[u8], &str, &str); 4] = [
    (b"\x1f\x8b", "gzip", "zcat"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstdcat"),
    (b"\xfd7zXZ\0", "xz", "xzcat"),
    (b"BZh", "bzip2", "bzcat"),
];

/// A text in UTF-8 without a byte-order mark.
pub(super) struct Text<'r> {
    /// The first bytes, for format detection.
    pub(super) head: Vec<u8>,
    /// The whole text, including `head`.
    pub(super) all: Box<dyn BufRead + 'r>,
}

impl<'r> Text<'r> {
    /// The first byte that is not whitespace.
    pub(super) fn first_byte(&self) -> Option<u8> {
        self.head.iter().copied().find(|byte| !byte.is_ascii_whitespace())
    }

    /// Whether the text is a table, as opposed to JSON or nothing.
    pub(super) fn is_table(&self) -> bool {
        self.first_byte().is_some_and(|byte| byte != b'[' && byte != b'{')
    }

    /// Decodes a file or a pipe. Blocks until it has `HEAD_BYTES` or the input ends.
    ///
    /// # Errors
    /// The input is unreadable, or is not text.
    pub(super) fn of_file(from: impl BufRead + 'r) -> io::Result<Self> {
        Self::decoded(from, peek)
    }

    /// Decodes input that may arrive line by line. Detects the format from the first read alone, so it does not wait
    /// for later lines.
    ///
    /// # Errors
    /// The input is unreadable, or is not text.
    pub(super) fn of_lines(from: impl BufRead + 'r) -> io::Result<Self> {
        Self::decoded(from, |mut from| Ok((from.fill_buf()?.to_vec(), from)))
    }

    fn decoded(
        from: impl BufRead + 'r,
        peek: impl Fn(Box<dyn BufRead + 'r>) -> io::Result<(Vec<u8>, Box<dyn BufRead + 'r>)>,
    ) -> io::Result<Self> {
        let (mut head, mut all) = peek(Box::new(from))?;
        reject_binary(&head)?;
        if let Some((encoding, mark_bytes)) = Encoding::for_bom(&head) {
            all.read_exact(&mut [0; 3][..mark_bytes])?;
            head.drain(..mark_bytes);
            if encoding != UTF_8 {
                let decoder = Some(encoding.new_decoder_without_bom_handling());
                (head, all) = peek(Box::new(BufReader::new(Transcoder { from: all, decoder })))?;
            }
        }
        Ok(Self { head, all })
    }

    /// Returns the text, for a reader that splits it at line feeds.
    ///
    /// # Errors
    /// Its lines end in bare carriage returns, so that it would be read as one line.
    pub(super) fn into_lines(self) -> io::Result<Box<dyn BufRead + 'r>> {
        if self.head.contains(&b'\r') && !self.head.contains(&b'\n') {
            return Err(io::Error::other(
                "the lines end in a carriage return alone: save them with LF or CRLF",
            ));
        }
        Ok(self.all)
    }
}

/// Returns the first bytes, and a reader that still yields them.
fn peek<'r>(mut from: Box<dyn BufRead + 'r>) -> io::Result<(Vec<u8>, Box<dyn BufRead + 'r>)> {
    let mut head = Vec::new();
    (&mut from).take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(from))))
}

fn reject_binary(head: &[u8]) -> io::Result<()> {
    if let Some((_, name, tool)) = COMPRESSED.iter().find(|(begin, ..)| head.starts_with(begin)) {
        return Err(io::Error::other(format!(
            "the input is compressed with {name}: decompress it first, or pipe it through {tool}"
        )));
    }
    let reason = match head {
        [b'P', b'K', 3, 4, ..] => {
            "the input is a workbook (.xlsx, .ods) or a ZIP archive: save the sheet as CSV (UTF-8)"
        }
        [0xd0, 0xcf, 0x11, 0xe0, ..] => "the input is a workbook (.xls): save the sheet as CSV (UTF-8)",
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => "the input is UTF-32: save it as UTF-8",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => return Ok(()),
        // Later lines may hold values with NUL characters.
        _ if head.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == 0) => {
            "the input is binary, or UTF-16 without a byte-order mark: save it as UTF-8"
        }
        _ => return Ok(()),
    };
    Err(io::Error::other(reason))
}

/// Converts a stream to UTF-8. Unlike `encoding_rs_io`, it rejects malformed input instead of replacing it.
struct Transcoder<R> {
    from: R,
    /// The decoder, or `None` after the end of the input.
    decoder: Option<Decoder>,
}

impl<R: BufRead> Read for Transcoder<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if out.len() < char::MAX.len_utf8() {
            return Err(io::Error::other("the buffer is too small for one character"));
        }
        while let Some(decoder) = &mut self.decoder {
            let input = self.from.fill_buf()?;
            let is_end = input.is_empty();
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(input, out, is_end);
            self.from.consume(read);
            if is_end {
                self.decoder = None;
            }
            if let DecoderResult::Malformed(..) = result {
                return Err(io::Error::other(match is_end {
                    true => "the UTF-16 input ends in the middle of a character",
                    false => "the input is not valid UTF-16",
                }));
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the text encoded in each supported encoding.
    pub(in crate::data) fn forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
        let marked = format!("\u{feff}{text}");
        let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        vec![
            ("UTF-8", text.into()),
            ("with a mark", marked.clone().into()),
            ("UTF-16LE with a mark", wide(&marked, u16::to_le_bytes)),
            ("UTF-16BE with a mark", wide(&marked, u16::to_be_bytes)),
        ]
    }

    fn read(bytes: &[u8]) -> Result<String, String> {
        let mut text = String::new();
        let decoded = Text::of_file(bytes).and_then(|it| it.into_lines()?.read_to_string(&mut text));
        decoded.map(|_| text).map_err(|error| error.to_string())
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        // This text spans several buffers, with surrogate pairs on the buffer boundaries.
        let long = "Ärger, 😀😀😀\n".repeat(5_000);
        for text in ["", "a,b\n", "名,値\nü,\"x\ny\"\n", &long] {
            for (form, bytes) in forms(text) {
                assert_eq!(read(&bytes), Ok(text.to_owned()), "{form}");
            }
        }
        assert_eq!(read(b"a\r\n\0"), Ok("a\r\n\0".to_owned()));
    }

    #[test]
    fn unsupported_formats_are_named_in_the_error() {
        for (bytes, reason) in [
            (&b"\x1f\x8b\x08"[..], "gzip: decompress it first, or pipe it through zcat"),
            (b"\x28\xb5\x2f\xfd", "zstd"),
            (b"PK\x03\x04", "save the sheet as CSV"),
            (b"\xd0\xcf\x11\xe0", ".xls)"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"a\0\n\0", "UTF-16 without a byte-order mark"),
            (b"\0a\0\n", "UTF-16 without a byte-order mark"),
            (b"a\rb\r", "a carriage return alone"),
            (b"\xff\xfea\0b", "in the middle of a character"),
            (b"\xff\xfe\0\xd8a\0", "not valid UTF-16"),
        ] {
            let error = read(bytes).expect_err("refused");
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn first_line_is_decoded_before_the_second_arrives() {
        struct Typed(u8);
        impl Read for Typed {
            fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
                self.0 += 1;
                assert!(self.0 < 2, "the second line is read before the first is returned");
                out[..2].copy_from_slice(b"a\n");
                Ok(2)
            }
        }
        let mut line = String::new();
        let mut lines = Text::of_lines(BufReader::new(Typed(0))).unwrap().into_lines().unwrap();
        lines.read_line(&mut line).unwrap();
        assert_eq!(line, "a\n");
    }
}
