//! The protocol state of one connection: a handshake, then pipelined requests whose responses arrive in any order.
//!
//! The caller does the I/O. It writes [`Connection::outgoing`] to the socket, reads into [`Connection::space`], calls
//! [`Connection::received`], and takes decoded events from [`Connection::next_event`]. Any error ends the connection,
//! and the outcome of requests still in flight is then unknown.

use std::collections::BTreeMap;

use bytes::BytesMut;
use krita_proto::frame::{
    self, BODY_BYTES_MAX, Flags, Frame, FrameError, FrameKind, FrameReader, PROTOCOL_VERSION,
};
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;
use krita_proto::version_floor;

use crate::protocol::floor::VersionFloor;
use crate::protocol::message::{Request, Response, ServerError};

/// The maximum number of requests in flight on one connection.
pub const IN_FLIGHT_MAX: usize = 1024;

/// The correlation id of the handshake. Requests use the ids after it.
const HELLO_CORRELATION: u64 = 1;

/// The contents of the client's handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Greeting {
    /// The cluster's name. Nodes reject a different one.
    pub cluster_name: String,
    /// The access token, or empty for none.
    pub token: String,
    /// The core that should serve this connection, or `None` for any.
    pub core: Option<u16>,
    /// The client's name and version, for the server's log.
    pub client_name: String,
    /// See [`v1::Hello::guarded`].
    pub guarded: bool,
}

/// A message from the server.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// The handshake succeeded, and requests may be sent.
    Ready(v1::HelloReply),
    /// A response to a request.
    Answer {
        /// The correlation id that [`Connection::send`] returned.
        correlation: u64,
        /// The response or the server's error.
        answer: Result<Response, ServerError>,
    },
}

/// Why a connection ended.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The server rejected the handshake, or closed the connection with an error.
    #[error("{}: {}", .0.code, .0.message.message)]
    Refused(ServerError),
    /// The server sent an invalid frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The server sent an unexpected message.
    #[error("protocol error: {0}")]
    Protocol(String),
}

/// Why a request could not be queued. Nothing was sent.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum SendError {
    /// The handshake has not completed.
    #[error("the connection is not ready")]
    NotReady,
    /// The connection already has [`IN_FLIGHT_MAX`] requests in flight.
    #[error("too many requests are in flight on the connection")]
    Full,
    /// The request is larger than the peer accepts.
    #[error("the request is {bytes} bytes; the server accepts at most {limit}")]
    TooLarge {
        /// The size of the request body.
        bytes: usize,
        /// The server's limit in bytes.
        limit: usize,
    },
}

/// The state of one connection.
#[derive(Debug)]
pub struct Connection {
    reader: FrameReader,
    outgoing: BytesMut,
    ready: bool,
    /// The largest body that the peer accepts.
    body_bytes_max: usize,
    next_correlation: u64,
    /// The expected response kind and the floor sent, by correlation id; at most [`IN_FLIGHT_MAX`] entries.
    in_flight: BTreeMap<u64, (FrameKind, u64)>,
    floor: VersionFloor,
}

impl Connection {
    /// Creates a connection with its handshake queued for sending.
    pub fn new(greeting: &Greeting) -> Self {
        let hello = v1::Hello {
            protocol_version: PROTOCOL_VERSION,
            cluster_name: greeting.cluster_name.clone(),
            token: greeting.token.clone(),
            wanted_core_plus_one: greeting.core.map_or(0, |core| u32::from(core) + 1),
            client: greeting.client_name.clone(),
            client_level: krita_proto::ring::CLIENT_LEVEL_HASH_TAGS,
            guarded: greeting.guarded,
            ..Default::default()
        };
        let mut outgoing = BytesMut::new();
        frame::encode(&mut outgoing, Flags::NONE, HELLO_CORRELATION, &hello)
            .expect("names and tokens are far smaller than the largest frame");
        Self {
            reader: FrameReader::new(BODY_BYTES_MAX),
            outgoing,
            ready: false,
            body_bytes_max: BODY_BYTES_MAX,
            next_correlation: HELLO_CORRELATION + 1,
            in_flight: BTreeMap::new(),
            floor: VersionFloor::default(),
        }
    }

    /// Shares the version floor of the client's other connections.
    pub(crate) fn with_floor(self, floor: VersionFloor) -> Self {
        Self { floor, ..self }
    }

    /// Queues a request. Returns the correlation id that its response will carry. A request that would be too large
    /// with its trace context is sent without.
    pub fn send(&mut self, request: &Request, context: Option<&TraceContext>) -> Result<u64, SendError> {
        let kind = request.kind();
        if !self.ready {
            return Err(SendError::NotReady);
        }
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return Err(SendError::Full);
        }
        let before = self.outgoing.len();
        let correlation = self.next_correlation;
        let encoded = request.encode(&mut self.outgoing, correlation);
        let bytes = match encoded {
            Ok(()) => self.outgoing.len() - before - frame::HEADER_BYTES,
            Err(FrameError::TooLong { length, .. }) => length,
            Err(other) => unreachable!("encoding can only fail on length: {other}"),
        };
        if bytes > self.body_bytes_max {
            self.outgoing.truncate(before);
            return Err(SendError::TooLarge { bytes, limit: self.body_bytes_max });
        }
        self.next_correlation += 1;
        let expected = kind.reply().expect("a client sends requests only");
        let fits = bytes + version_floor::FIELD_BYTES <= self.body_bytes_max;
        let floor = if fits { self.floor.for_request(kind) } else { 0 };
        if floor != 0 {
            frame::prepend_field(&mut self.outgoing, before, &version_floor::field(floor));
        }
        if let Some(context) = context {
            self.add_context(before, context);
        }
        self.in_flight.insert(correlation, (expected, floor));
        Ok(correlation)
    }

    /// Adds a trace context to the last frame, which begins at `start`, if it fits.
    fn add_context(&mut self, start: usize, context: &TraceContext) {
        if self.outgoing.len() - start - frame::HEADER_BYTES + context.field().len() <= self.body_bytes_max {
            context.insert_into_frame(&mut self.outgoing, start);
        }
    }

    /// The number of requests awaiting a response.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The bytes to write to the socket. Remove written bytes from the front.
    pub fn outgoing(&mut self) -> &mut BytesMut {
        &mut self.outgoing
    }

    /// The buffer to read into. It is never empty.
    pub fn space(&mut self) -> &mut [u8] {
        self.reader.space()
    }

    /// Records that `bytes` were read into [`Connection::space`].
    pub fn received(&mut self, bytes: usize) {
        self.reader.advance(bytes);
    }

    /// Decodes the next event. Returns `None` if more bytes are needed.
    pub fn next_event(&mut self) -> Result<Option<Event>, ConnectionError> {
        match self.reader.next_frame()? {
            None => Ok(None),
            Some(frame) if self.ready => self.answer(frame).map(Some),
            Some(frame) => self.greeted(&frame).map(Event::Ready).map(Some),
        }
    }

    fn greeted(&mut self, frame: &Frame) -> Result<v1::HelloReply, ConnectionError> {
        if frame.kind == FrameKind::Error {
            return Err(ConnectionError::Refused(ServerError::new(frame.decode()?)));
        }
        let reply: v1::HelloReply = frame.decode()?;
        if reply.protocol_version != PROTOCOL_VERSION {
            return Err(ConnectionError::Protocol(format!(
                "the server uses protocol version {}, but this client uses version {PROTOCOL_VERSION}",
                reply.protocol_version
            )));
        }
        if reply.frame_bytes_max != 0 {
            self.body_bytes_max = BODY_BYTES_MAX.min(reply.frame_bytes_max as usize);
        }
        self.ready = true;
        Ok(reply)
    }

    fn answer(&mut self, mut frame: Frame) -> Result<Event, ConnectionError> {
        let correlation = frame.correlation;
        if correlation == 0 && frame.kind == FrameKind::Error {
            return Err(ConnectionError::Refused(ServerError::new(frame.decode()?)));
        }
        let Some((expected, floor)) = self.in_flight.remove(&correlation) else {
            return Err(ConnectionError::Protocol(format!(
                "received a {} frame with the unknown correlation id {correlation}",
                frame.kind
            )));
        };
        if let Some(reported) = version_floor::take(&mut frame.body) {
            // A node may reject a request without reading it.
            self.floor.observe(reported, if frame.kind == FrameKind::Error { 0 } else { floor });
        }
        let answer = if frame.kind == FrameKind::Error {
            Err(ServerError::new(frame.decode()?))
        } else {
            Ok(Response::decode(expected, &frame)?)
        };
        Ok(Event::Answer { correlation, answer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::error::ErrorCode;

    fn greeting() -> Greeting {
        Greeting {
            cluster_name: "c".to_owned(),
            token: "t".to_owned(),
            core: Some(0),
            client_name: "test".to_owned(),
            guarded: false,
        }
    }

    fn feed<M: frame::FrameMessage>(connection: &mut Connection, correlation: u64, message: &M) {
        let mut bytes = BytesMut::new();
        frame::encode(&mut bytes, Flags::NONE, correlation, message).unwrap();
        // Feed one byte at a time, to show that read boundaries do not matter.
        for byte in bytes {
            connection.space()[0] = byte;
            connection.received(1);
        }
    }

    fn ready() -> Connection {
        let mut connection = Connection::new(&greeting());
        connection.outgoing().clear();
        let reply = v1::HelloReply { protocol_version: 1, frame_bytes_max: 1000, ..Default::default() };
        feed(&mut connection, HELLO_CORRELATION, &reply);
        assert_eq!(connection.next_event(), Ok(Some(Event::Ready(reply))));
        connection
    }

    fn get(key: &'static str) -> Request {
        Request::Get(v1::Get { key: key.into(), timeout_ms: 5, consistency: 0, trace: false })
    }

    #[test]
    fn handshake_bytes_are_stable() {
        let mut connection = Connection::new(&greeting());
        let expected =
            b"\x1e\0\0\0\x01\0\0\0\x01\0\0\0\0\0\0\0\x08\x01\x12\x01c\x1a\x01t\x20\x01\x32\x04test\x40\x03";
        assert_eq!(&connection.outgoing()[..], expected);
        assert_eq!(connection.send(&get("k"), None), Err(SendError::NotReady));
    }

    #[test]
    fn responses_may_arrive_in_any_order() {
        let mut connection = ready();
        let [first, second] = [get("a"), get("b")].map(|request| connection.send(&request, None).unwrap());
        let reply = v1::GetReply { found: true, value: "v".into(), ..Default::default() };
        feed(&mut connection, second, &reply);
        let error = v1::Error { code: ErrorCode::NotLeader as u32, ..Default::default() };
        feed(&mut connection, first, &error);
        let answer = Ok(Response::Get(reply));
        assert_eq!(connection.next_event(), Ok(Some(Event::Answer { correlation: second, answer })));
        let answer = Err(ServerError::new(error));
        assert_eq!(connection.next_event(), Ok(Some(Event::Answer { correlation: first, answer })));
        assert_eq!((connection.next_event(), connection.in_flight()), (Ok(None), 0));
    }

    #[test]
    fn protocol_violation_ends_the_connection() {
        let mut strange = ready();
        feed(&mut strange, 99, &v1::GetReply::default());
        assert!(matches!(strange.next_event(), Err(ConnectionError::Protocol(_))));

        let mut mismatched = ready();
        let correlation = mismatched.send(&get("k"), None).unwrap();
        feed(&mut mismatched, correlation, &v1::WriteReply::default());
        assert!(matches!(mismatched.next_event(), Err(ConnectionError::Frame(_))));

        let mut closing = ready();
        feed(&mut closing, 0, &v1::Error { code: ErrorCode::NotReady as u32, ..Default::default() });
        assert!(matches!(closing.next_event(), Err(ConnectionError::Refused(_))));

        let mut other_version = Connection::new(&greeting());
        feed(&mut other_version, HELLO_CORRELATION, &v1::HelloReply::default());
        assert!(matches!(other_version.next_event(), Err(ConnectionError::Protocol(_))));

        let mut no_krita = Connection::new(&greeting());
        let page = b"HTTP/1.1 400 Bad Request\r\n\r\n";
        no_krita.space()[..page.len()].copy_from_slice(page);
        no_krita.received(page.len());
        assert!(matches!(no_krita.next_event(), Err(ConnectionError::Frame(_))));
    }

    #[test]
    fn request_size_and_count_are_bounded() {
        let mut connection = ready();
        let large = Request::Put(v1::Put { value: vec![0; 2000].into(), ..Default::default() });
        assert!(matches!(connection.send(&large, None), Err(SendError::TooLarge { limit: 1000, .. })));
        assert!(connection.outgoing().is_empty(), "the oversized request is not queued");
        for _ in 0..IN_FLIGHT_MAX {
            connection.send(&get("k"), None).unwrap();
        }
        assert_eq!(connection.send(&get("k"), None), Err(SendError::Full));
    }
}
