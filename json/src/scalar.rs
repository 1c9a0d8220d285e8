//! JSON scalars: the constants of filters, and the order that comparisons and index terms share.

use std::borrow::Cow;
use std::fmt;

use krita_proto::v1;
use krita_proto::v1::json_scalar::Scalar as Wire;

use crate::decimal::Decimal;
use crate::document::{is_json, quote, unquote};
use crate::error::check_limit;
use crate::{CONSTANT_BYTES_MAX, CONSTANT_EXPONENT_MAX, Error};

/// A constant in a filter: null, a boolean, an exact number or a string. It is displayed as JSON.
///
/// Integers, booleans and strings convert with `From`. Floats do not, because most decimal fractions have no exact
/// binary form; use [`Scalar::number`]. `==` compares the spelling: `1` and `1.0` differ, but match the same values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scalar(Constant);

impl Scalar {
    /// JSON's `null`.
    pub fn null() -> Self {
        Self(Constant::Null)
    }

    /// An exact number in JSON syntax, such as `19.99` or `-2e10`.
    pub fn number(text: &str) -> Result<Self, Error> {
        check_limit("a constant", text.len(), CONSTANT_BYTES_MAX, "bytes")?;
        let is_number = text.starts_with(|c: char| c == '-' || c.is_ascii_digit())
            && text.ends_with(|c: char| c.is_ascii_digit())
            && is_json(text.as_bytes());
        if !is_number {
            return Err(Error::new("a number must be in JSON syntax, such as 7, -0.5 or 1e6"));
        }
        if Decimal::new(text).exponent().unsigned_abs() > CONSTANT_EXPONENT_MAX {
            let limit = CONSTANT_EXPONENT_MAX;
            return Err(Error::new(format!("a number's exponent must be between -{limit} and {limit}")));
        }
        Ok(Self(Constant::Number(text.to_owned())))
    }

    /// Parses one JSON value that is neither an array nor an object.
    pub fn from_json(text: &str) -> Result<Self, Error> {
        let scalar = match text.trim_ascii() {
            "null" => Self::null(),
            "false" => false.into(),
            "true" => true.into(),
            text if text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) => Self::number(text)?,
            text => match serde_json::from_str::<String>(text) {
                Ok(string) => string.into(),
                Err(_) if text.starts_with('"') && is_json(text.as_bytes()) => {
                    Self(Constant::Quoted(text.to_owned()))
                }
                Err(_) => {
                    return Err(Error::new("a constant must be a string, a number, true, false or null"));
                }
            },
        };
        scalar.validate()?;
        Ok(scalar)
    }

    /// Validates the wire form.
    pub fn from_wire(scalar: &v1::JsonScalar) -> Result<Self, Error> {
        match &scalar.scalar {
            Some(Wire::Text(text)) => {
                let scalar = Self::from(text);
                scalar.validate()?;
                Ok(scalar)
            }
            Some(Wire::Quoted(text)) if text.starts_with('"') => Self::from_json(text),
            Some(Wire::Quoted(_)) => Err(Error::new("a quoted constant must be a string in JSON syntax")),
            Some(Wire::Number(text)) => Self::number(text),
            Some(Wire::Boolean(boolean)) => Ok((*boolean).into()),
            Some(Wire::Null(true)) => Ok(Self::null()),
            Some(Wire::Null(false)) | None => {
                Err(Error::new("a constant must set text, number or boolean, or set null to true"))
            }
        }
    }

    /// Returns the wire form.
    pub fn to_wire(&self) -> v1::JsonScalar {
        let scalar = match &self.0 {
            Constant::Null => Wire::Null(true),
            Constant::Boolean(boolean) => Wire::Boolean(*boolean),
            Constant::Number(text) => Wire::Number(text.clone()),
            Constant::String(text) => Wire::Text(text.clone()),
            Constant::Quoted(text) => Wire::Quoted(text.clone()),
        };
        v1::JsonScalar { scalar: Some(scalar) }
    }

    pub(crate) fn value(&self) -> Value<'_> {
        match &self.0 {
            Constant::Null => Value::Null,
            Constant::Boolean(boolean) => Value::Boolean(*boolean),
            Constant::Number(text) => Value::Number(Decimal::new(text)),
            Constant::String(text) => Value::String(Cow::Borrowed(text.as_bytes())),
            Constant::Quoted(text) => Value::String(unquote(text)),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match &self.0 {
            Constant::Null | Constant::Boolean(_) => 0,
            Constant::Number(text) | Constant::String(text) | Constant::Quoted(text) => text.len(),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        check_limit("a constant", self.bytes(), CONSTANT_BYTES_MAX, "bytes")
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Constant::Null => f.write_str("null"),
            Constant::Boolean(boolean) => write!(f, "{boolean}"),
            Constant::Number(text) | Constant::Quoted(text) => f.write_str(text),
            Constant::String(text) => f.write_str(&quote(text)),
        }
    }
}

impl From<bool> for Scalar {
    fn from(boolean: bool) -> Self {
        Self(Constant::Boolean(boolean))
    }
}

impl From<String> for Scalar {
    fn from(text: String) -> Self {
        Self(Constant::String(text))
    }
}

impl From<&String> for Scalar {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

impl From<&str> for Scalar {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

macro_rules! from_integers {
    ($($integer:ty)*) => {$(
        impl From<$integer> for Scalar {
            fn from(integer: $integer) -> Self {
                Self(Constant::Number(integer.to_string()))
            }
        }
    )*};
}

from_integers!(i8 i16 i32 i64 i128 isize u8 u16 u32 u64 u128 usize);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Constant {
    Null,
    Boolean(bool),
    /// A number in JSON syntax, with an exponent within `CONSTANT_EXPONENT_MAX`.
    Number(String),
    String(String),
    /// The JSON text of a string with an unpaired surrogate, which a `String` cannot hold directly.
    Quoted(String),
}

/// The value of a scalar, independent of its spelling. The derived order is the order of index terms.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value<'a> {
    Null,
    Boolean(bool),
    Number(Decimal<'a>),
    String(Cow<'a, [u8]>),
}

impl<'a> Value<'a> {
    /// Reads a field whose syntax has been validated. Returns `None` for an array or an object.
    pub(crate) fn of_field(text: &'a str) -> Option<Self> {
        match text.as_bytes().first()? {
            b'[' | b'{' => None,
            b'n' => Some(Self::Null),
            b'f' => Some(Self::Boolean(false)),
            b't' => Some(Self::Boolean(true)),
            b'"' => Some(Self::String(unquote(text))),
            _ => Some(Self::Number(Decimal::new(text))),
        }
    }

    pub(crate) fn has_type_of(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}
