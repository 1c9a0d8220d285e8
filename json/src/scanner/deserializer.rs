//! Reads a request into a serde type with the scanner, so that a request can carry any document that a node can store.
//!
//! A field of the type [`RawJson`] receives the exact text of its value. The field's type requests that, so no content
//! of the input has a special meaning.

use std::borrow::Cow;
use std::fmt;

use serde::de::value::{CowStrDeserializer, MapAccessDeserializer, MapDeserializer};
use serde::de::{
    self, DeserializeSeed, Expected, IntoDeserializer, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::{RawJson, ReadError, Scanner, unquote_text};

/// The maximum nesting outside the [`RawJson`] fields, which bounds the recursion.
const DEPTH_MAX: usize = 128;

/// The type name with which a [`RawJson`] requests its text.
const RAW_JSON: &str = "krita_json::RawJson";

/// Reads a `T` from one JSON text.
pub fn deserialize<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, ReadError> {
    let mut reader = Reader::new(ReadError::check_utf8(bytes)?);
    let result = T::deserialize(&mut reader);
    let Reader { text, mut scanner, .. } = reader;
    match result {
        Ok(value) if scanner.peek().is_none() => Ok(value),
        Ok(_) | Err(Mistake::Syntax) => Err(ReadError::syntax(text, scanner.at)),
        // The scanner is just past the token that does not fit.
        Err(Mistake::Content(reason)) => Err(ReadError::new(reason, bytes, scanner.at.saturating_sub(1))),
    }
}

/// Reads a `T` from the members of an object. The error has no position.
pub fn deserialize_members<'de, T: Deserialize<'de>>(
    members: &[(String, RawJson<'de>)],
) -> Result<T, String> {
    let mut values: Vec<_> = members.iter().map(|(_, value)| Reader::new(value.0)).collect();
    let names = members.iter().map(|(name, _)| name.as_str());
    T::deserialize(MapDeserializer::new(names.zip(&mut values)))
        .map_err(|mistake: Mistake| mistake.to_string())
}

/// Only [`deserialize`] and [`deserialize_members`] can supply this type.
impl<'de> Deserialize<'de> for RawJson<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_newtype_struct(RAW_JSON, RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = RawJson<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(RawJson(text))
    }
}

/// An error without its position, which is where the reader has stopped.
#[derive(Debug, thiserror::Error)]
enum Mistake {
    #[error("invalid syntax")]
    Syntax,
    #[error("{0}")]
    Content(String),
}

impl de::Error for Mistake {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Content(message.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = if found == Unexpected::Unit { Unexpected::Other("null") } else { found };
        Self::custom(format_args!("invalid type: {found}, expected {expected}"))
    }
}

struct Reader<'de> {
    text: &'de str,
    scanner: Scanner<'de>,
    /// The number of open containers.
    depth: usize,
}

/// The start of a value: all of a scalar, or the opening bracket of a container.
enum Token<'de> {
    Null,
    Boolean(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    String(Cow<'de, str>),
    Array,
    Object,
}

impl<'de> Reader<'de> {
    fn new(text: &'de str) -> Self {
        Self { text, scanner: Scanner { bytes: text.as_bytes(), at: 0 }, depth: 0 }
    }

    /// Consumes a value, and returns its text.
    fn raw(&mut self) -> Result<&'de str, Mistake> {
        self.scanner.value_text(self.text).ok_or(Mistake::Syntax)
    }

    /// Consumes a token. This is not generic, so that it is compiled once for all types.
    fn token(&mut self) -> Result<Token<'de>, Mistake> {
        let content = |reason: &str| Mistake::Content(reason.to_owned());
        Ok(match self.scanner.peek().ok_or(Mistake::Syntax)? {
            b'[' | b'{' if self.depth == DEPTH_MAX => return Err(content("the nesting is too deep")),
            opener @ (b'[' | b'{') => {
                self.scanner.at += 1;
                self.depth += 1;
                if opener == b'[' { Token::Array } else { Token::Object }
            }
            b'"' => Token::String(
                unquote_text(self.raw()?).ok_or_else(|| content("a string has an unpaired surrogate"))?,
            ),
            b'n' => self.raw().map(|_| Token::Null)?,
            b't' | b'f' => Token::Boolean(self.raw()? == "true"),
            _ => {
                let text = self.raw()?;
                let integer = text.parse().map(Token::Unsigned).or_else(|_| text.parse().map(Token::Signed));
                let float = || text.parse().ok().filter(|float: &f64| float.is_finite()).map(Token::Float);
                integer.ok().or_else(float).ok_or_else(|| content("a number is out of range"))?
            }
        })
    }

    /// Lets `visit` read the items of the container that has just been opened, and consumes its end.
    fn items<T>(
        &mut self,
        closer: u8,
        visit: impl FnOnce(Items<'_, 'de>) -> Result<T, Mistake>,
    ) -> Result<T, Mistake> {
        let value = visit(Items { reader: self, closer, is_first: true })?;
        self.scanner.expect(closer).ok_or(Mistake::Syntax)?;
        self.depth -= 1;
        Ok(value)
    }
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Mistake;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        match self.token()? {
            Token::Null => visitor.visit_unit(),
            Token::Boolean(boolean) => visitor.visit_bool(boolean),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Signed(number) => visitor.visit_i64(number),
            Token::Float(number) => visitor.visit_f64(number),
            Token::String(Cow::Borrowed(text)) => visitor.visit_borrowed_str(text),
            Token::String(Cow::Owned(text)) => visitor.visit_string(text),
            Token::Array => self.items(b']', |items| visitor.visit_seq(items)),
            Token::Object => self.items(b'}', |items| visitor.visit_map(items)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        match self.scanner.peek() {
            Some(b'n') => self.raw().and_then(|_| visitor.visit_none()),
            Some(_) | None => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mistake> {
        if name == RAW_JSON {
            visitor.visit_borrowed_str(self.raw()?)
        } else {
            visitor.visit_newtype_struct(self)
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mistake> {
        match self.scanner.peek() {
            Some(b'"' | b'{') => match self.token()? {
                Token::String(name) => visitor.visit_enum(CowStrDeserializer::new(name)),
                _ => self.items(b'}', |items| visitor.visit_enum(MapAccessDeserializer::new(items))),
            },
            Some(_) | None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        self.raw().and_then(|_| visitor.visit_unit())
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq
        tuple tuple_struct map struct identifier
    }
}

impl<'de> IntoDeserializer<'de, Mistake> for &mut Reader<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The elements or members of an open container.
struct Items<'r, 'de> {
    reader: &'r mut Reader<'de>,
    closer: u8,
    is_first: bool,
}

impl Items<'_, '_> {
    /// Moves to the next item, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, Mistake> {
        let scanner = &mut self.reader.scanner;
        if scanner.peek() == Some(self.closer) {
            return Ok(false);
        }
        let is_separated = std::mem::take(&mut self.is_first) || scanner.take(b',');
        let is_valid = is_separated && (self.closer == b']' || scanner.peek() == Some(b'"'));
        if is_valid { Ok(true) } else { Err(Mistake::Syntax) }
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Mistake;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Mistake> {
        self.advance()?.then(|| seed.deserialize(&mut *self.reader)).transpose()
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Mistake;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Mistake> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Mistake> {
        self.reader.scanner.expect(b':').ok_or(Mistake::Syntax)?;
        seed.deserialize(&mut *self.reader)
    }
}
