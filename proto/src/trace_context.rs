//! The [W3C trace context](https://www.w3.org/TR/trace-context/) of a request: as the headers `traceparent` and
//! `tracestate`, and in the native protocol.
//!
//! A native request carries its context as `Header.trace_context`, before the fields of its message, where release
//! 0.4.0 expects it. Only the contexts of sampled traces are sent.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use crate::{frame, v1};

/// The longest `tracestate` that is passed on, as the W3C recommends.
pub const STATE_BYTES_MAX: usize = 512;

/// A span of a sampled trace. The spans of a request that carries this context become its children.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TraceContext {
    /// Identifies the trace. It is not all zeros.
    pub trace_id: [u8; 16],
    /// Identifies the span. It is not all zeros.
    pub span_id: [u8; 8],
    /// The `tracestate`: printable ASCII, and at most [`STATE_BYTES_MAX`] long.
    pub state: Option<Arc<str>>,
}

/// The text is not a `traceparent`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a traceparent must have the form 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")]
pub struct InvalidTraceparent;

impl TraceContext {
    /// Parses a `traceparent`. Returns `None` if its trace is not sampled.
    pub fn parse(traceparent: &str) -> Result<Option<Self>, InvalidTraceparent> {
        let mut parts = traceparent.trim().split('-');
        let [version] = hexadecimal(parts.next())?;
        let context = Self::new(hexadecimal(parts.next())?, hexadecimal(parts.next())?);
        let [flags] = hexadecimal(parts.next())?;
        // Later versions may append parts.
        let is_valid = context.is_some() && version != 0xff && (version > 0 || parts.next().is_none());
        if is_valid { Ok(context.filter(|_| flags & 1 == 1)) } else { Err(InvalidTraceparent) }
    }

    /// Sets the `tracestate`, without the entries that exceed the limit. Text that is not printable ASCII is ignored.
    #[must_use]
    pub fn with_state(self, tracestate: &str) -> Self {
        let text =
            Some(tracestate.trim()).filter(|text| text.bytes().all(|byte| matches!(byte, b' '..=b'~')));
        let kept = text.and_then(|text| match text.get(..=STATE_BYTES_MAX) {
            Some(start) => Some(start.rsplit_once(',')?.0),
            None => Some(text),
        });
        Self { state: kept.filter(|text| !text.is_empty()).map(Arc::from), ..self }
    }

    /// Reads the value of `Header.trace_context`. Returns `None` if it is empty or invalid.
    #[inline]
    pub fn from_wire(value: &[u8]) -> Option<Self> {
        let (trace_id, rest) = value.split_first_chunk()?;
        let (span_id, state) = rest.split_first_chunk()?;
        Some(Self::new(*trace_id, *span_id)?.with_state(str::from_utf8(state).unwrap_or_default()))
    }

    /// The value of `Header.trace_context`.
    pub fn to_wire(&self) -> Bytes {
        let state = self.state.as_deref().unwrap_or_default();
        [&self.trace_id[..], &self.span_id, state.as_bytes()].concat().into()
    }

    /// The encoded field, which must precede the message.
    pub fn field(&self) -> Vec<u8> {
        v1::Header { trace_context: self.to_wire(), ..Default::default() }.encode_to_vec()
    }

    /// Adds the field to the last frame in `outgoing`, which begins at `start`. The caller checks that the frame stays
    /// within its size limit.
    pub fn insert_into_frame(&self, outgoing: &mut BytesMut, start: usize) {
        frame::prepend_field(outgoing, start, &self.field());
    }

    fn new(trace_id: [u8; 16], span_id: [u8; 8]) -> Option<Self> {
        (trace_id != [0; 16] && span_id != [0; 8]).then_some(Self { trace_id, span_id, state: None })
    }
}

/// Decodes exactly `N` bytes in lower-case hexadecimal.
fn hexadecimal<const N: usize>(text: Option<&str>) -> Result<[u8; N], InvalidTraceparent> {
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let digits = text.filter(|text| text.len() == 2 * N && text.bytes().all(is_digit));
    let number = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
    number.and_then(|number| number.to_be_bytes().last_chunk().copied()).ok_or(InvalidTraceparent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{BODY_BYTES_MAX, Flags, FrameReader};
    use crate::v1;

    const TEXT: &str = "00-0102030405060708090a0b0c0d0e0f10-00000000000000ff-01";
    const CONTEXT: TraceContext = TraceContext {
        trace_id: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10_u128.to_be_bytes(),
        span_id: 0xff_u64.to_be_bytes(),
        state: None,
    };

    #[test]
    fn only_a_sampled_traceparent_has_a_context() {
        let later_version = format!("cc{}-more", &TEXT[2..]);
        for text in [TEXT, &TEXT.replace("ff-01", "ff-03"), &later_version] {
            assert_eq!(TraceContext::parse(text), Ok(Some(CONTEXT)), "{text}");
        }
        assert_eq!(TraceContext::parse(&TEXT.replace("ff-01", "ff-02")), Ok(None));
    }

    #[test]
    fn malformed_traceparent_is_rejected() {
        for text in [
            "",
            &TEXT[..54],
            &TEXT.to_uppercase(),
            &TEXT.replace("ff", "00"),
            &TEXT.replace("ff", "é"),
            &TEXT.replace("-00", "-+0"),
            &format!("{TEXT}-more"),
            &format!("ff{}", &TEXT[2..]),
            &format!("00-{}{}", "0".repeat(32), &TEXT[35..]),
        ] {
            assert_eq!(TraceContext::parse(text), Err(InvalidTraceparent), "{text}");
        }
    }

    #[test]
    fn tracestate_loses_the_entries_beyond_its_limit() {
        let state = |text: &str| CONTEXT.with_state(text).state.map(|state| state.to_string());
        let long = "b".repeat(STATE_BYTES_MAX);
        assert_eq!(state(" a=1, b=2 ").as_deref(), Some("a=1, b=2"));
        assert_eq!(state(&format!("a=1,{long},c=3")).as_deref(), Some("a=1"));
        assert_eq!(["", "a=\n1", "a=é", &format!("a={long}")].map(state), [None, None, None, None]);
    }

    #[test]
    fn truncated_field_is_no_context() {
        let value = CONTEXT.to_wire();
        assert!((0..value.len()).all(|end| TraceContext::from_wire(&value[..end]).is_none()));
    }

    #[test]
    fn frame_with_a_context_decodes_to_the_same_message() {
        let (get, mut outgoing) = (v1::Get { key: "a".into(), ..Default::default() }, BytesMut::new());
        frame::encode(&mut outgoing, Flags::NONE, 1, &get).unwrap();
        let contexts = [CONTEXT, CONTEXT.with_state("a=1"), CONTEXT.with_state(&"a".repeat(STATE_BYTES_MAX))];
        for context in &contexts {
            let start = outgoing.len();
            frame::encode(&mut outgoing, Flags::NONE, 2, &get).unwrap();
            context.insert_into_frame(&mut outgoing, start);
        }
        let mut reader = FrameReader::new(BODY_BYTES_MAX);
        reader.feed(&outgoing);
        for context in [None].into_iter().chain(contexts.map(Some)) {
            let frame = reader.next_frame().unwrap().unwrap();
            let value = v1::Header::decode(frame.body.clone()).unwrap().trace_context;
            assert_eq!((TraceContext::from_wire(&value), frame.decode()), (context, Ok(get.clone())));
        }
    }
}
