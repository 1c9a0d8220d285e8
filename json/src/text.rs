//! The tokens of the text forms of paths and filters. Every error points at the column of the mistake.

use crate::scanner::{leading_string, unquote_text};
use crate::{Error, Path, Scalar};

/// A top-level field with one of these names must be quoted in a filter.
const KEYWORDS: [&str; 9] = ["and", "or", "not", "in", "exists", "starts_with", "true", "false", "null"];

/// The most characters of the input that an error message repeats.
const EXCERPT_CHARACTERS_MAX: usize = 40;

/// A position in a text. Between calls, it is at the start of a token or at the end.
#[derive(Clone, Copy)]
pub(crate) struct Cursor<'a> {
    text: &'a str,
    offset: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        let mut cursor = Self { text, offset: 0 };
        cursor.advance(0);
        cursor
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.rest().is_empty()
    }

    pub(crate) fn is_at(&self, symbol: &str) -> bool {
        self.rest().starts_with(symbol)
    }

    /// Returns whether the next word is `keyword`, in any case, and does not start a longer path.
    pub(crate) fn is_at_keyword(&self, keyword: &str) -> bool {
        self.word().eq_ignore_ascii_case(keyword) && !self.rest()[keyword.len()..].starts_with('.')
    }

    pub(crate) fn is_at_any_keyword(&self) -> bool {
        KEYWORDS.iter().any(|keyword| self.is_at_keyword(keyword))
    }

    /// Consumes `symbol` if it is next.
    pub(crate) fn take(&mut self, symbol: &str) -> bool {
        let found = self.is_at(symbol);
        if found {
            self.advance(symbol.len());
        }
        found
    }

    /// Consumes `keyword` if it is next.
    pub(crate) fn take_keyword(&mut self, keyword: &str) -> bool {
        let found = self.is_at_keyword(keyword);
        if found {
            self.advance(keyword.len());
        }
        found
    }

    /// Consumes a path, which contains no whitespace outside quotes.
    pub(crate) fn path(&mut self) -> Result<Path, Error> {
        let start = *self;
        let mut path = Path::unchecked(self.name()?);
        loop {
            path.validate().map_err(|error| start.locate(error))?;
            if self.is_at("[]") {
                self.offset += 2;
                path.push_elements_unchecked();
                continue;
            }
            if self.is_at("[") {
                return Err(
                    self.error("a field path cannot select one element of an array; `[]` stands for any")
                );
            }
            if !self.is_at(".") {
                self.advance(0);
                return Ok(path);
            }
            self.offset += 1;
            path.push_unchecked(self.name()?);
        }
    }

    /// Consumes a constant.
    pub(crate) fn constant(&mut self) -> Result<Scalar, Error> {
        let start = *self;
        let scalar = if self.is_at("\"") {
            self.string_scalar()?
        } else if let Some(mut quoted) = self.after_time_keyword() {
            let at = quoted;
            let time = Scalar::time(&quoted.string()?).map_err(|error| at.locate(error))?;
            *self = quoted;
            time
        } else if self.rest().starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
            let text = self.run(|c| is_name_character(c) || "+.".contains(c));
            self.offset += text.len();
            Scalar::number(text)
                .map_err(|error| start.error(format!("{error}; put text in double quotes")))?
        } else {
            let word = self.word();
            let Ok(scalar) = Scalar::from_json(&word.to_ascii_lowercase()) else {
                return Err(self.not_a_constant());
            };
            self.offset += word.len();
            scalar
        };
        scalar.validate().map_err(|error| start.locate(error))?;
        self.advance(0);
        Ok(scalar)
    }

    /// Consumes a string.
    pub(crate) fn string_constant(&mut self) -> Result<String, Error> {
        if !self.is_at("\"") {
            return Err(self.expected("a string in double quotes"));
        }
        let start = *self;
        let string = self.string()?;
        Scalar::from(&string).validate().map_err(|error| start.locate(error))?;
        self.advance(0);
        Ok(string)
    }

    pub(crate) fn error(&self, message: impl Into<String>) -> Error {
        self.locate(Error::new(message))
    }

    pub(crate) fn locate(&self, error: Error) -> Error {
        error.at(self.text, self.offset)
    }

    pub(crate) fn expected(&self, what: &str) -> Error {
        let found = match (self.word(), self.rest().chars().next()) {
            (_, None) => return self.error(format!("the text ends early: expected {what}")),
            ("", Some(character)) if character.is_whitespace() => "whitespace".to_owned(),
            ("", Some(character)) if character.is_control() => "a control character".to_owned(),
            ("", Some(character)) => format!("`{character}`"),
            (word, _) => format!("`{}`", excerpt(word)),
        };
        self.error(format!("unexpected {found}: expected {what}"))
    }

    fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    /// Skips `bytes`, and the whitespace after them.
    fn advance(&mut self, bytes: usize) {
        self.offset = self.text.len() - self.rest()[bytes..].trim_start().len();
    }

    fn run(&self, belongs: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        &rest[..rest.find(|c| !belongs(c)).unwrap_or(rest.len())]
    }

    fn word(&self) -> &'a str {
        self.run(is_name_character)
    }

    /// If a time constant is next, returns the position of its string. `time` is not reserved as a field name.
    fn after_time_keyword(mut self) -> Option<Self> {
        (self.take_keyword("time") && self.is_at("\"")).then_some(self)
    }

    fn is_at_wrong_quote(&self) -> bool {
        self.rest().starts_with(['\'', '`', '\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}', '\u{201e}'])
    }

    fn name(&mut self) -> Result<String, Error> {
        let word = self.word();
        if self.is_at("\"") {
            self.string()
        } else if is_bare_name(word) {
            self.offset += word.len();
            Ok(word.to_owned())
        } else if !word.is_empty() || self.is_at_wrong_quote() || self.is_at("$") || self.is_at("@") {
            Err(self.error("a field name must start with a letter or `_`, or be in double quotes"))
        } else {
            Err(self.expected("a field name"))
        }
    }

    /// Like [`Self::string`], but also accepts unpaired surrogates.
    fn string_scalar(&mut self) -> Result<Scalar, Error> {
        let quoted = self.quoted()?;
        let scalar = Scalar::from_json(quoted).map_err(|error| self.locate(error))?;
        self.offset += quoted.len();
        Ok(scalar)
    }

    /// Consumes a JSON string, starting at its opening quote.
    fn string(&mut self) -> Result<String, Error> {
        let quoted = self.quoted()?;
        let string = unquote_text(quoted)
            .ok_or_else(|| self.error("this string must not have an unpaired surrogate"))?;
        self.offset += quoted.len();
        Ok(string.into_owned())
    }

    /// The text of the JSON string that is next.
    fn quoted(&self) -> Result<&'a str, Error> {
        leading_string(self.rest()).map_err(|mistake| match &self.rest().as_bytes()[mistake..] {
            [] | [b'\\'] => self.error("this string has no closing quote"),
            [first, ..] => {
                let message = r#"a string must use JSON escapes, such as \\, \", \n or \u00e9"#;
                Error::new(message).at(self.text, self.offset + mistake + usize::from(*first == b'\\'))
            }
        })
    }

    fn not_a_constant(&self) -> Error {
        let word = excerpt(self.word());
        if self.is_at_wrong_quote() {
            self.error("a string must be in straight double quotes, as in \"text\"")
        } else if self.is_at("[") || self.is_at("{") {
            self.error("cannot compare with an array or an object; to allow several values, use `in (1, 2)`")
        } else if self.is_at_keyword("time") {
            self.error("write a time as `time \"2026-01-01T12:00:00Z\"`, and a string in double quotes")
        } else if word == "None" {
            self.error("write `null` instead of `None`")
        } else if word.is_empty() || self.is_at_any_keyword() {
            self.expected("a string, a number, true, false or null")
        } else {
            self.error(format!("a string must be in double quotes: write \"{word}\""))
        }
    }
}

pub(crate) fn is_keyword(word: &str) -> bool {
    KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(word))
}

/// Returns whether `name` can be written without quotes.
pub(crate) fn is_bare_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_alphabetic() || c == '_') && name.chars().all(is_name_character)
}

fn is_name_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_' || character == '-'
}

fn excerpt(word: &str) -> String {
    match word.char_indices().nth(EXCERPT_CHARACTERS_MAX) {
        Some((end, _)) => format!("{}...", &word[..end]),
        None => word.to_owned(),
    }
}
