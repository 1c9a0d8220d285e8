//! A minimal gRPC client for real nodes, which returns the status code of a call.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::client::{SendRequest, handshake};
use http::{HeaderMap, Request, Response, header};
use prost::Message;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::process::wait_until;
use crate::rest::Rest;

const UNAVAILABLE: u32 = 14;

/// How long to retry. A shard that has a quorum elects a leader within this time.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The time limit for one call.
const RESPONSE_MAX: Duration = Duration::from_secs(30);

/// Makes a unary call with the node and token of `to`, and returns its status. Retries while the shard has no leader.
#[track_caller]
pub fn status_of(to: &Rest, method: &str, message: &impl Message) -> u32 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let message = message.encode_to_vec();
    let mut last = UNAVAILABLE;
    let settled = wait_until("a final response", RETRY_MAX, || {
        let answer =
            runtime.block_on(async { tokio::time::timeout(RESPONSE_MAX, call(to, method, &message)).await });
        last = answer.expect("it is answered").unwrap_or_else(|error| panic!("{method}: {error}"));
        (last != UNAVAILABLE).then_some(())
    });
    settled.unwrap_or_else(|error| panic!("{method}: {error}"));
    last
}

/// Sends the only message of a call on a new connection, and returns the start of the response.
pub async fn begin(to: &Rest, method: &str, message: &[u8]) -> Result<Response<RecvStream>, Box<dyn Error>> {
    Channel::open(to).await?.begin(method, message).await
}

async fn call(to: &Rest, method: &str, message: &[u8]) -> Result<u32, Box<dyn Error>> {
    Channel::open(to).await?.call(method, message).await
}

/// A connection for any number of calls.
pub struct Channel {
    client: SendRequest<Bytes>,
    token: String,
    metadata: Vec<(&'static str, String)>,
}

impl Channel {
    /// Connects to the node of `to`. Calls carry its token.
    pub async fn open(to: &Rest) -> Result<Self, Box<dyn Error>> {
        let socket = TcpStream::connect(("127.0.0.1", to.port())).await?;
        socket.set_nodelay(true)?;
        let connector = TlsConnector::from(to.tls_for(b"h2"));
        let stream = connector.connect(ServerName::try_from("127.0.0.1")?, socket).await?;
        let (client, connection) = handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Self { client, token: to.token().to_owned(), metadata: Vec::new() })
    }

    /// Adds metadata to all calls.
    pub fn with_metadata(mut self, name: &'static str, value: &str) -> Self {
        self.metadata.push((name, value.to_owned()));
        self
    }

    /// Makes one unary call, and returns its status.
    pub async fn call(&self, method: &str, message: &[u8]) -> Result<u32, Box<dyn Error>> {
        let response = self.begin(method, message).await?;
        final_status(response).await
    }

    async fn begin(&self, method: &str, message: &[u8]) -> Result<Response<RecvStream>, Box<dyn Error>> {
        let mut request = Request::post(format!("https://krita{method}"))
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers");
        if !self.token.is_empty() {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", self.token));
        }
        for (name, value) in &self.metadata {
            request = request.header(*name, value);
        }
        let mut client = self.client.clone().ready().await?;
        let (response, mut body) = client.send_request(request.body(())?, false)?;
        let length = u32::try_from(message.len())?.to_be_bytes();
        body.send_data([&[0][..], &length, message].concat().into(), true)?;
        Ok(response.await?)
    }
}

async fn final_status(response: Response<RecvStream>) -> Result<u32, Box<dyn Error>> {
    // A call that fails at once has its status in the headers instead of the trailers.
    let mut status = status(response.headers());
    let mut body = response.into_body();
    while let Some(chunk) = body.data().await {
        let length = chunk?.len();
        body.flow_control().release_capacity(length)?;
    }
    if let Some(trailers) = body.trailers().await? {
        status = self::status(&trailers);
    }
    status.ok_or_else(|| "it has no status".into())
}

fn status(headers: &HeaderMap) -> Option<u32> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}
