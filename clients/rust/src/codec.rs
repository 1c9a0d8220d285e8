//! Conversions between Rust values and stored bytes. The servers never see a codec: they store the bytes.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::types::{Entry, ScanItem};

/// Why a [`Codec`] failed. Any error converts into it with `?`. Callers receive it as [`Error::Codec`].
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// The encoding of one type of values. Implement it for formats other than [`Json`] and [`Protobuf`].
pub trait Codec {
    /// The type of the values.
    type Value;

    /// Returns the bytes to store.
    fn encode(&self, value: &Self::Value) -> Result<Bytes, CodecError>;

    /// Parses stored bytes, which any client may have written.
    fn decode(&self, bytes: &[u8]) -> Result<Self::Value, CodecError>;

    /// Names a part of `bytes` that a decoded value lacks. A put that would lose it fails. `decoded` is that value, if
    /// the caller has it. There is no `self`, because a commit calls this after the codec may have been dropped.
    fn ignored(_bytes: &[u8], _decoded: Option<&Self::Value>) -> Option<String>
    where
        Self: Sized,
    {
        None
    }
}

/// Stores `T` as JSON with serde, so that queries, indexes and patches work on it.
///
/// Integers of up to 128 bits are exact. For exact decimals, use a string; `f64` and `serde_json::Value` round them.
pub struct Json<T>(PhantomData<fn() -> T>);

impl<T> Json<T> {
    /// Creates the codec.
    pub const fn new() -> Self {
        Self(PhantomData)
    }
}

impl<T> Default for Json<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> fmt::Debug for Json<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Json<{}>", std::any::type_name::<T>())
    }
}

impl<T: Serialize + DeserializeOwned> Codec for Json<T> {
    type Value = T;

    fn encode(&self, value: &T) -> Result<Bytes, CodecError> {
        Ok(to_json(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn ignored(bytes: &[u8], decoded: Option<&T>) -> Option<String> {
        let Some(decoded) = decoded else {
            return Self::ignored(bytes, Some(&Self::new().decode(bytes).ok()?));
        };
        let known = serde_json::to_vec(decoded).ok().filter(|known| known != bytes)?;
        let stored: Value = serde_json::from_slice(bytes).ok()?;
        let missing = missing_members(&stored, &serde_json::from_slice(&known).ok()?, "");
        // The type also omits an alias or a skipped default. But it parses those, and so rejects nonsense in them.
        missing.into_iter().find(|pointer| {
            let mut probe = stored.clone();
            *probe.pointer_mut(pointer).expect("the member is stored") = serde_json::json!([[[0]], {}, ""]);
            serde_json::from_value::<T>(probe).is_ok()
        })
    }
}

/// Returns the JSON pointers of the members of `stored` that `known` lacks.
fn missing_members(stored: &Value, known: &Value, pointer: &str) -> Vec<String> {
    let mut missing = Vec::new();
    if let (Value::Object(stored), Value::Object(known)) = (stored, known) {
        for (name, member) in stored {
            let pointer = format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"));
            match known.get(name) {
                Some(known) => missing.extend(missing_members(member, known, &pointer)),
                None if member.is_null() => {}
                None => missing.push(pointer),
            }
        }
    } else if let (Value::Array(stored), Value::Array(known)) = (stored, known) {
        for (index, (element, known)) in stored.iter().zip(known).enumerate() {
            missing.extend(missing_members(element, known, &format!("{pointer}/{index}")));
        }
    }
    missing
}

/// Stores `M` as a protobuf message with prost.
pub struct Protobuf<M>(PhantomData<fn() -> M>);

impl<M> Protobuf<M> {
    /// Creates the codec.
    pub const fn new() -> Self {
        Self(PhantomData)
    }
}

impl<M> Default for Protobuf<M> {
    fn default() -> Self {
        Self::new()
    }
}

impl<M> fmt::Debug for Protobuf<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Protobuf<{}>", std::any::type_name::<M>())
    }
}

impl<M: prost::Message + Default> Codec for Protobuf<M> {
    type Value = M;

    fn encode(&self, value: &M) -> Result<Bytes, CodecError> {
        Ok(value.encode_to_vec().into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<M, CodecError> {
        Ok(M::decode(bytes)?)
    }

    fn ignored(bytes: &[u8], decoded: Option<&M>) -> Option<String> {
        let known = decoded.map(M::encoded_len).or_else(|| Some(M::decode(bytes).ok()?.encoded_len()))?;
        (known < bytes.len()).then(|| "an unknown field".to_owned())
    }
}

impl Entry {
    /// Parses the value as JSON.
    ///
    /// # Errors
    /// [`Error::Codec`] if it is not JSON, or does not fit `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode_json(&self.value)
    }
}

impl Record {
    /// Like [`Entry::json`].
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode_json(&self.value)
    }
}

impl ScanItem {
    /// Like [`Entry::json`].
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.value).map_err(|error| Error::undecodable(&self.key, &error))
    }
}

/// Returns the JSON encoding of `value`, for the methods that take bytes, such as a patch or a put with a TTL.
///
/// # Errors
/// [`Error::Codec`] if `value` has no JSON encoding, such as NaN or a map whose keys are not strings.
pub fn encode_json(value: &(impl Serialize + ?Sized)) -> Result<Bytes> {
    to_json(value).map_err(|error| Error::codec(format!("cannot encode the value as JSON: {error}")))
}

fn to_json(value: &(impl Serialize + ?Sized)) -> serde_json::Result<Bytes> {
    let text = serde_json::to_string(value)?;
    if text.contains("null") {
        crate::finite::check(value)?;
    }
    Ok(text.into())
}

pub(crate) fn decode_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes).map_err(|error| Error::codec(format!("cannot decode the value: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::v1;

    #[test]
    fn large_integers_and_all_member_names_round_trip() {
        let codec = Json::<(u128, [Value; 2])>::new();
        let text = concat!(
            "[340282366920938463463374607431768211455,",
            r#"[{"$serde_json::private::RawValue":"{}"},{"$serde_json::private::Number":"1"}]]"#
        );
        assert_eq!(codec.encode(&codec.decode(text.as_bytes()).unwrap()).unwrap(), text);
    }

    #[test]
    fn json_encoding_rejects_nan_and_infinity() {
        let nested =
            |number: f32| std::collections::BTreeMap::from([("a", vec![(1, Ok::<_, ()>(Some(number)))])]);
        for number in [f32::NAN, f32::INFINITY] {
            assert!(matches!(encode_json(&nested(number)), Err(Error::Codec(_))));
        }
        assert_eq!(encode_json(&(None::<f64>, 0.5, u128::MIN)).unwrap(), "[null,0.5,0]");
    }

    #[test]
    fn protobuf_round_trips() {
        let (codec, message) =
            (Protobuf::new(), v1::JsonPath { names: vec!["a".to_owned()], ..Default::default() });
        assert_eq!(codec.decode(&codec.encode(&message).unwrap()).unwrap(), message);
        assert!(codec.decode(b"\xff").is_err());
    }

    #[test]
    fn decoding_the_wrong_type_returns_a_codec_error_that_names_the_key() {
        let item = ScanItem { key: "acct/ann".into(), value: "true".into(), version: 1 };
        let Err(Error::Codec(detail)) = item.json::<u32>() else {
            panic!("a boolean must not decode as a number")
        };
        assert!(detail.message.contains("acct/ann"), "{detail}");
    }
}
