//! Splits a JSON array into elements, and an object into fields, without parsing numbers, so that they keep all their
//! digits.

use std::io::{self, BufRead};

use super::lines::{self, LINE_BYTES_MAX};

/// Iterates over the elements of a JSON array, each with the line on which it begins.
pub(super) struct Elements<R> {
    bytes: io::Bytes<R>,
    line: u64,
    has_begun: bool,
    has_ended: bool,
}

impl<R: BufRead> Elements<R> {
    /// Creates the iterator. `from` must begin with `[`, after optional white space.
    pub(super) fn new(from: R) -> Self {
        Self { bytes: from.bytes(), line: 1, has_begun: false, has_ended: false }
    }

    /// The next element without the whitespace between its tokens; `None` after the last. Sets `begin` to the line on
    /// which the element begins, or to the line of the error.
    fn element(&mut self, begin: &mut u64) -> io::Result<Option<Vec<u8>>> {
        let (mut element, mut depth, mut is_quoted, mut is_escaped) = (Vec::new(), 0_u32, false, false);
        let mut follows_space = false;
        for byte in self.bytes.by_ref() {
            let byte = byte?;
            if is_quoted && matches!(byte, b'\n' | b'\r') {
                *begin = self.line;
                return Err(io::Error::other("a JSON string contains a line break: escape it as \\n"));
            }
            self.line += u64::from(byte == b'\n');
            if !self.has_begun {
                self.has_begun = byte == b'[';
                continue;
            }
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' if is_quoted => is_escaped = true,
                b'"' => is_quoted = !is_quoted,
                _ if is_quoted => {}
                b' ' | b'\t' | b'\n' | b'\r' => {
                    follows_space = true;
                    continue;
                }
                b'{' | b'[' => depth += 1,
                b'}' | b']' if depth > 0 => depth -= 1,
                b']' => {
                    self.has_ended = true;
                    return self.nothing_follows(begin).map(|()| (!element.is_empty()).then_some(element));
                }
                b',' if depth == 0 => return Ok(Some(element)),
                _ => {}
            }
            // Removing the space before this byte would turn a mistake such as `1 000` into valid JSON.
            if std::mem::take(&mut follows_space)
                && is_of_word(byte)
                && element.last().copied().is_some_and(is_of_word)
            {
                element.push(b' ');
            }
            element.push(byte);
            if element.len() == 1 {
                *begin = self.line;
            }
            if element.len() as u64 > LINE_BYTES_MAX {
                return Err(io::Error::other("an array element exceeds the maximum value size"));
            }
        }
        Err(io::Error::other("the JSON array is truncated: the closing ] is missing"))
    }

    fn nothing_follows(&mut self, begin: &mut u64) -> io::Result<()> {
        for byte in self.bytes.by_ref() {
            let byte = byte?;
            self.line += u64::from(byte == b'\n');
            if !byte.is_ascii_whitespace() {
                *begin = self.line;
                return Err(io::Error::other("unexpected data after the end of the JSON array"));
            }
        }
        Ok(())
    }
}

impl<R: BufRead> Iterator for Elements<R> {
    type Item = (u64, io::Result<Vec<u8>>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let mut begin = self.line;
        let element = self.element(&mut begin).transpose()?;
        self.has_ended |= element.is_err();
        Some((begin, element))
    }
}

/// Whether a byte outside strings belongs to a number or a literal.
fn is_of_word(byte: u8) -> bool {
    !b"{}[],:\"".contains(&byte)
}

/// Returns the names and unparsed values of an object's fields. Parsing a number such as 12.50, or one with thirty
/// digits, would change its text.
///
/// # Errors
/// The text is not a JSON object.
pub(super) fn fields(object: &str) -> Result<Vec<(String, &str)>, String> {
    let members = lines::members(object.as_bytes())?.into_iter();
    Ok(members.map(|(name, value)| (lines::name_of(name), value.as_str())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn elements(list: &str) -> Vec<(u64, Result<String, String>)> {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let element = |(line, element): (u64, io::Result<Vec<u8>>)| {
            (line, element.map(text).map_err(|error| error.to_string()))
        };
        Elements::new(list.as_bytes()).map(element).collect()
    }

    #[test]
    fn array_splitting_ignores_nested_brackets_and_string_contents() {
        let list = "[\n {\"a\": [1,\n 2]}, {\"b\": \"],\\\"\"},\n3\n]\n";
        let found = [(2, r#"{"a":[1,2]}"#), (3, r#"{"b":"],\""}"#), (4, "3")];
        assert_eq!(elements(list), found.map(|(line, text)| (line, Ok(text.to_owned()))));
        assert_eq!(elements("[]"), []);
        assert_eq!(elements(" [ \n ] "), []);
        for (list, reason) in [("[1", "truncated"), ("[1][2]", "unexpected data"), ("[1,", "truncated")] {
            let found = elements(list);
            let error = found.last().unwrap().1.clone().unwrap_err();
            assert!(error.contains(reason), "{list}: {found:?}");
        }
        for end in ["\n", "\r", "\r\n", "\\\n"] {
            let found = elements(&format!("[{{\n\"a\": \"b{end}c\"}}, 3]"));
            let error = Err("a JSON string contains a line break: escape it as \\n".to_owned());
            assert_eq!(found, [(2, error)], "a line break in a string is rejected");
        }
    }

    #[test]
    fn field_values_keep_their_exact_text() {
        let object = r#" { "id" : 12345678901234567890123 ,"sum":12.50,"n\"":[1, {"a":"}"}],"t":"x, y"}"#;
        let wanted = [
            ("id", "12345678901234567890123"),
            ("sum", "12.50"),
            ("n\"", r#"[1, {"a":"}"}]"#),
            ("t", r#""x, y""#),
        ];
        assert_eq!(fields(object), Ok(wanted.map(|(name, value)| (name.to_owned(), value)).to_vec()));
        assert_eq!(fields("{}"), Ok(Vec::new()));
        assert!(fields("[]").is_err() && fields("{\"a\":}").is_err());
    }
}
