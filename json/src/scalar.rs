//! JSON scalars: the constants of filters, and the order that comparisons and index terms share.

use std::borrow::Cow;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use krita_proto::v1;
use krita_proto::v1::json_scalar::Scalar as Wire;

use crate::decimal::Decimal;
use crate::document::is_json;
use crate::error::check_limit;
use crate::scanner::{quote, unquote, unquote_text};
use crate::{CONSTANT_BYTES_MAX, CONSTANT_EXPONENT_MAX, Error, FieldType, time};

/// A constant in a filter: null, a boolean, an exact number, a string or a time. It is displayed as in a filter's
/// text form, which is JSON for all but a time.
///
/// Integers, booleans, strings and `SystemTime` convert with `From`. Floats do not, because most decimal fractions have
/// no exact binary form; use [`Scalar::number`].
///
/// `==` compares the spelling: `1` and `1.0` differ, but match the same values.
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

    /// A time in RFC 3339 form, such as `2026-01-01T12:00:00+01:00`. It compares by instant with strings in that form,
    /// and is of another type than all other strings.
    pub fn time(text: &str) -> Result<Self, Error> {
        let scalar = Self::unchecked_time(text.to_owned());
        scalar.validate()?;
        Ok(scalar)
    }

    /// Parses one JSON value that is neither an array nor an object.
    pub fn from_json(text: &str) -> Result<Self, Error> {
        let scalar = match text.trim_ascii() {
            "null" => Self::null(),
            "false" => false.into(),
            "true" => true.into(),
            text if text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) => Self::number(text)?,
            text if text.starts_with('"') && is_json(text.as_bytes()) => match unquote_text(text) {
                Some(string) => string.into_owned().into(),
                None => Self(Constant::Quoted(text.to_owned())),
            },
            _ => return Err(Error::new("a constant must be a string, a number, true, false or null")),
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
            Some(Wire::Time(text)) => Self::time(text),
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
            Constant::Time { text, .. } => Wire::Time(text.clone()),
        };
        v1::JsonScalar { scalar: Some(scalar) }
    }

    fn unchecked_time(text: String) -> Self {
        Self(Constant::Time { canonical: time::canonical(text.as_bytes()).unwrap_or_default(), text })
    }

    pub(crate) fn is_time(&self) -> bool {
        matches!(self.0, Constant::Time { .. })
    }

    pub(crate) fn field_type(&self) -> Option<FieldType> {
        match &self.0 {
            Constant::Null => None,
            Constant::Boolean(_) => Some(FieldType::Boolean),
            Constant::Number(_) => Some(FieldType::Number),
            Constant::String(_) | Constant::Quoted(_) => Some(FieldType::String),
            Constant::Time { .. } => Some(FieldType::Time),
        }
    }

    /// The constant's value. That of a time is its canonical spelling.
    pub(crate) fn value(&self) -> Value<'_> {
        match &self.0 {
            Constant::Null => Value::Null,
            Constant::Boolean(boolean) => Value::Boolean(*boolean),
            Constant::Number(text) => Value::Number(Decimal::new(text)),
            Constant::String(text) => Value::String(Cow::Borrowed(text.as_bytes())),
            Constant::Quoted(text) => Value::String(unquote(text)),
            Constant::Time { canonical, .. } => Value::String(Cow::Borrowed(canonical)),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match &self.0 {
            Constant::Null | Constant::Boolean(_) => 0,
            Constant::Number(text)
            | Constant::String(text)
            | Constant::Quoted(text)
            | Constant::Time { text, .. } => text.len(),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        if matches!(&self.0, Constant::Time { canonical, .. } if canonical.is_empty()) {
            return Err(Error::new(
                "a time must be in RFC 3339 form, with seconds and an offset, such as 2026-01-01T12:00:00Z",
            ));
        }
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
            Constant::Time { text, .. } => write!(f, "time {}", quote(text)),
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

/// A filter with a time outside the years 0000 to 9999 is invalid.
impl From<SystemTime> for Scalar {
    fn from(time: SystemTime) -> Self {
        Self::unchecked_time(time::spell_unix_time(match time.duration_since(UNIX_EPOCH) {
            Ok(after) => after.as_nanos().cast_signed(),
            Err(before) => -before.duration().as_nanos().cast_signed(),
        }))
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
    /// A time as it was written, and its canonical spelling. That is empty if the time is invalid.
    Time {
        text: String,
        canonical: Vec<u8>,
    },
}

/// The value of a scalar, independent of its spelling. The derived order is the order of index terms.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

    /// If the value is a time, returns its canonical spelling.
    pub(crate) fn to_time(&self) -> Option<Value<'static>> {
        let Self::String(text) = self else { return None };
        Some(Value::String(time::canonical(text)?.into()))
    }

    pub(crate) fn has_type_of(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}
