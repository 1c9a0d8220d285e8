//! The driver for Krita's REST API. An HTTP/1.1 connection carries one request at a time, so each worker has its own,
//! regardless of `--connections`. With HTTP/2, the workers share the connections.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use krita_proto::v1::RequestId;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::hints::{Hints, LEADER_HEADER, Leader, ROUTING_HEADER, Route, server_name};
use super::safe_retries::{Failed, SafeRetries};
use super::{CONNECT_TIMEOUT, ClientSettings, with_timeout};
use crate::Failure;
use crate::accounts::Posting;
use crate::target::{Caller, Change, Effect, Fate, Found, Problem, Reply, Request, Target};

/// The sending side of a connection.
enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

/// One thread's connections, spread over the nodes. A node forwards requests for the shards that it does not lead.
pub struct KritaRest {
    settings: ClientSettings,
    thread: usize,
    tls: Option<Arc<ClientConfig>>,
    /// One connection per worker. An entry is `None` while its request is in flight, and after a connection error.
    senders: RefCell<Vec<Option<Sender>>>,
    /// The HTTP/2 connections, which replace those of the workers. The lock lets only one worker reconnect.
    shared: Vec<tokio::sync::Mutex<Sender>>,
    /// The idle connections that follow hints.
    to_leaders: RefCell<BTreeMap<Leader, Vec<Sender>>>,
    hints: Hints,
    retries: SafeRetries,
}

impl KritaRest {
    /// Opens the shared connections, or those of the first workers.
    ///
    /// # Errors
    /// A node cannot be reached.
    pub async fn connect(settings: ClientSettings, connections: u32, thread: usize) -> Result<Self, Failure> {
        let tls = match &settings.ca_pem {
            None => None,
            Some(ca_pem) => {
                let tls = krita_net::tls::client_config(ca_pem);
                let mut tls = (*tls.map_err(|error| Failure::new(error.to_string()))?).clone();
                tls.alpn_protocols = vec![if settings.uses_http2 { "h2" } else { "http/1.1" }.into()];
                Some(Arc::new(tls))
            }
        };
        let mut rest = Self {
            shared: Vec::new(),
            retries: SafeRetries::new(&settings)?,
            hints: Hints::new(&settings),
            to_leaders: RefCell::default(),
            settings,
            thread,
            tls,
            senders: RefCell::default(),
        };
        for worker in 0..connections {
            let route = Route { caller: Caller::patient(worker), leader: None };
            let sender = rest.open(route).await.map_err(|reason| {
                let address = rest.address(route);
                Failure::new(format!("cannot connect to {address} over HTTP: {reason}"))
            })?;
            match sender {
                Sender::Http1(_) => rest.senders.get_mut().push(Some(sender)),
                Sender::Http2(_) => rest.shared.push(sender.into()),
            }
        }
        Ok(rest)
    }

    fn address(&self, route: Route) -> &str {
        self.settings
            .node(route.leader.map_or(self.thread + route.caller.worker as usize, |leader| leader.node))
    }

    async fn open(&self, route: Route) -> Result<Sender, String> {
        let address = self.address(route).to_owned();
        // The handshakes have a large state, which would otherwise be part of every request's future.
        let connecting = Box::pin(async {
            let tcp = TcpStream::connect(&address).await.map_err(|error| error.to_string())?;
            tcp.set_nodelay(true).map_err(|error| error.to_string())?;
            match &self.tls {
                None => start(tcp, &self.settings).await,
                Some(tls) => {
                    let name = ServerName::try_from(server_name(route.leader));
                    let name = name.expect("the server name is valid");
                    let connected = TlsConnector::from(tls.clone()).connect(name, tcp).await;
                    start(connected.map_err(|error| error.to_string())?, &self.settings).await
                }
            }
        });
        tokio::time::timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or(Err("the connection timed out".to_owned()))
    }

    /// Sends one request over the route's connection. Returns the response's status, version and body.
    async fn send(
        &self,
        route: Route,
        request: http::request::Builder,
        body: Bytes,
    ) -> Result<(u16, u64, Bytes), Problem> {
        let mut sender = self.take(route).await.map_err(|_| Problem::refused("NOT_CONNECTED"))?;
        let mut request = request.header("host", self.address(route));
        if let Some(uri) = request.uri_ref().and_then(|path| self.complete(route, path)) {
            request = request.uri(uri);
        }
        if let Some(precision) = self.hints.precision() {
            request = request.header(ROUTING_HEADER, precision);
        }
        if let Some(bearer) = self.settings.token.bearer() {
            request = request.header("authorization", bearer);
        }
        let request = request.body(Full::new(body)).map_err(|_| Problem::refused("NO_REQUEST"))?;
        let lost = |_| Problem::unknown("CONNECTION_LOST");
        let response = match &mut sender {
            Sender::Http1(sender) => {
                sender.ready().await.map_err(|_| Problem::refused("NOT_CONNECTED"))?;
                sender.send_request(request).await.map_err(lost)?
            }
            Sender::Http2(sender) => sender.send_request(request).await.map_err(lost)?,
        };
        let status = response.status().as_u16();
        let etag = response.headers().get("etag").and_then(|tag| tag.to_str().ok());
        let version = etag.and_then(|tag| tag.trim_matches('"').parse().ok()).unwrap_or(0);
        if let Some(hint) = response.headers().get(LEADER_HEADER).and_then(|hint| hint.to_str().ok()) {
            self.hints.learn(hint);
        }
        let body = response.into_body().collect().await.map_err(lost)?.to_bytes();
        if let Sender::Http1(_) = sender {
            self.put_back(route, sender);
        }
        if matches!(status, 429 | 503 | 504) {
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let advised = Duration::from_millis(body["error"]["retry_after_ms"].as_u64().unwrap_or(0));
            return Err(Problem { retry_after: Some(advised), ..problem(status) });
        }
        Ok((status, version, body))
    }

    /// Adds the caller's timeout to a path, and the origin that HTTP/2 requires. Returns `None` if it needs neither.
    fn complete(&self, route: Route, path: &http::Uri) -> Option<String> {
        let separator = if path.query().is_some() { '&' } else { '?' };
        let timed = route.caller.timeout_ms().map(|timeout| format!("{path}{separator}timeout_ms={timeout}"));
        if !self.settings.uses_http2 {
            return timed;
        }
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        Some(format!("{scheme}://{}{}", self.address(route), timed.unwrap_or_else(|| path.to_string())))
    }

    /// Returns the route's connection, and reconnects if it has closed.
    async fn take(&self, route: Route) -> Result<Sender, String> {
        let worker = route.caller.worker as usize;
        if self.settings.uses_http2 {
            let mut shared = self.shared[worker % self.shared.len()].lock().await;
            if matches!(&*shared, Sender::Http2(sender) if sender.is_closed()) {
                *shared = self.open(route).await?;
            }
            let Sender::Http2(sender) = &*shared else { unreachable!("only HTTP/2 connections are shared") };
            return Ok(Sender::Http2(sender.clone()));
        }
        let taken = match route.leader {
            Some(leader) => self.to_leaders.borrow_mut().get_mut(&leader).and_then(Vec::pop),
            None => self.senders.borrow_mut().get_mut(worker).and_then(Option::take),
        };
        match taken.filter(|taken| matches!(taken, Sender::Http1(sender) if !sender.is_closed())) {
            Some(sender) => Ok(sender),
            None => self.open(route).await,
        }
    }

    fn put_back(&self, route: Route, sender: Sender) {
        if let Some(leader) = route.leader {
            self.to_leaders.borrow_mut().entry(leader).or_default().push(sender);
            return;
        }
        let mut senders = self.senders.borrow_mut();
        let slot = route.caller.worker as usize;
        if senders.len() <= slot {
            senders.resize_with(slot + 1, || None);
        }
        senders[slot] = Some(sender);
    }

    async fn json(
        &self,
        route: Route,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, Problem> {
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header("accept", "application/json");
        let request = match body {
            Some(_) => request.header("content-type", "application/json"),
            None => request,
        };
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        match self.send(route, request, body).await? {
            (200, _, body) => serde_json::from_slice(&body).map_err(|_| Problem::unexpected_response()),
            (status, _, _) => Err(problem(status)),
        }
    }

    async fn add(&self, route: Route, postings: &[Posting]) -> Result<Reply, Problem> {
        let [posting] = postings else {
            return self.commit(route, postings.iter().cloned().map(Effect::Add)).await;
        };
        let path = format!("/v1/add/{}", percent_encode(&posting.key, NON_ALPHANUMERIC));
        self.apply(route, &path, &add_fields(posting)).await
    }

    async fn commit(
        &self,
        route: Route,
        effects: impl IntoIterator<Item = Effect>,
    ) -> Result<Reply, Problem> {
        let operations: Value = effects.into_iter().map(operation_of).collect();
        self.apply(route, "/v1/batch", &json!({ "atomic": true, "operations": operations })).await
    }

    async fn count(&self, route: Route, mut query: Value, cursor: String) -> Result<Reply, Problem> {
        if !cursor.is_empty() {
            query["cursor"] = cursor.into();
        }
        let page = self.json(route, "POST", "/v1/query", Some(query)).await?;
        let count = page["count"].as_u64().ok_or_else(Problem::unexpected_response)?;
        Ok(Reply::Counted { count, cursor: page["cursor"].as_str().unwrap_or_default().to_owned() })
    }

    /// Posts a write that has no reason to conflict.
    async fn apply(&self, route: Route, path: &str, body: &Value) -> Result<Reply, Problem> {
        match self.write_once(route, path, body).await? {
            true => Ok(Reply::Posted { conflicts: 0 }),
            false => Err(Problem::unexpected_response()),
        }
    }

    /// Reads the balances for update, and writes them. The caller's timeout bounds the attempts.
    async fn read_modify_write(&self, route: Route, postings: &[Posting]) -> Result<Reply, Problem> {
        let keys = postings.iter().map(|posting| json!({ "key_base64": STANDARD.encode(&posting.key) }));
        let mut lock = json!({ "keys": keys.collect::<Value>() });
        let mut conflicts = 0;
        loop {
            let locked =
                self.json(route, "POST", "/v1/locks", Some(lock.clone())).await.map_err(Problem::of_read)?;
            let found =
                locked["results"].as_array().ok_or_else(Problem::unexpected_response)?.iter().map(|result| {
                    Some(Found {
                        value: bytes(result.get("value_base64"))?,
                        version: result["version"].as_u64()?,
                    })
                });
            let changes = Change::of_postings(postings, found.collect())?;
            let mut commit = json!({
                "atomic": true,
                "operations": changes.iter().map(put_if_unchanged).collect::<Value>(),
                "coordinator_key_base64": changes.last().map(|change| STANDARD.encode(&change.key)),
            });
            if let Some(token) = locked["lock_token"].as_str() {
                commit["lock_token"] = token.into();
                // Like the clients, keep the priority only from the third conflict on.
                if conflicts >= 2 {
                    lock["previous_lock_token"] = token.into();
                }
            }
            if self.write_once(route, "/v1/batch", &commit).await? {
                return Ok(Reply::Posted { conflicts });
            }
            conflicts += 1;
        }
    }

    /// Posts a write with safe retries. Returns false if a condition failed.
    async fn write_once(&self, route: Route, path: &str, body: &Value) -> Result<bool, Problem> {
        let body = Bytes::from(body.to_string());
        let attempt = async |RequestId {
                                 session,
                                 sequence,
                                 lowest_unacknowledged,
                                 register_until_ms,
                                 coordinate_by_key,
                                 ..
                             }| {
            let id = format!(
                "session={session:x}, sequence={sequence}, lowest_unacknowledged={lowest_unacknowledged}, \
                 register_until_ms={register_until_ms}, coordinate_by_key={coordinate_by_key}"
            );
            let post = http::Request::builder().method("POST").uri(path).header("krita-request-id", id);
            match self.send(route, post.header("content-type", "application/json"), body.clone()).await {
                Ok((200, ..)) => Ok(true),
                Ok((412, ..)) => Ok(false),
                Ok((status, ..)) => Err(Failed { problem: problem(status), is_retryable: status == 520 }),
                Err(problem) => Err(Failed { problem, is_retryable: true }),
            }
        };
        self.retries.send(route.caller, attempt).await
    }

    async fn perform_unbounded(&self, route: Route, request: Request) -> Result<Reply, Problem> {
        match request {
            Request::Put { key, value } => {
                let mut put = http::Request::builder().method("PUT").uri(path(&key));
                if self.settings.has_idempotency_keys {
                    put = put.header("idempotency-key", self.retries.new_key());
                }
                if let Some(scope) = &self.settings.idempotency_scope {
                    put = put.header("krita-idempotency-scope", scope);
                }
                match self.send(route, put, value).await? {
                    (200..=299, ..) => Ok(Reply::Done),
                    (status, ..) => Err(problem(status)),
                }
            }
            Request::Swap { key, found, value } => {
                let put = http::Request::builder().method("PUT").uri(path(&key));
                let put = match found {
                    Some(found) => put.header("if-match", format!("\"{}\"", found.version)),
                    None => put.header("if-none-match", "*"),
                };
                match self.send(route, put, value).await? {
                    (200..=299, ..) => Ok(Reply::Done),
                    (412, ..) => Ok(Reply::NotSwapped),
                    (status, ..) => Err(problem(status)),
                }
            }
            Request::SwapTogether(changes) => {
                let operations: Vec<Value> = changes.iter().map(put_if_unchanged).collect();
                let body = json!({ "operations": operations, "atomic": true }).to_string();
                let post = http::Request::builder().method("POST").uri("/v1/batch");
                let post = post.header("content-type", "application/json");
                match self.send(route, post, body.into()).await? {
                    (200, ..) => Ok(Reply::Done),
                    (412, ..) => Ok(Reply::NotSwapped),
                    (status, ..) => Err(problem(status)),
                }
            }
            Request::PutExpiring { .. } => Err(Problem::refused("NO_TTL")),
            Request::Add(postings) => self.add(route, &postings).await,
            Request::ReadModifyWrite(postings) => self.read_modify_write(route, &postings).await,
            Request::Commit(effects) => self.commit(route, effects).await,
            Request::Count { prefix, filter, cursor } => {
                self.count(route, json!({ "prefix": prefix, "where": filter, "count": true }), cursor).await
            }
            Request::Receive { queue } => {
                let received = self.json(route, "POST", &format!("/v1/queues/{queue}/receive"), None).await?;
                Ok(Reply::Receipt(received["jobs"][0]["receipt"].as_str().map(str::to_owned)))
            }
            Request::Get { key } => {
                let get = http::Request::builder().method("GET").uri(path(&key));
                match self.send(route, get, Bytes::new()).await? {
                    (200, version, value) => Ok(Reply::Value(Some(Found { value, version }))),
                    (404, ..) => Ok(Reply::Value(None)),
                    (status, ..) => Err(problem(status)),
                }
            }
            Request::Scan { start, items } => {
                let start = URL_SAFE_NO_PAD.encode(&start);
                let path = format!("/v1/scan?key_encoding=base64url&start={start}&limit={items}");
                let page = self.json(route, "GET", &path, None).await?;
                let items =
                    page.get("items").and_then(Value::as_array).ok_or_else(Problem::unexpected_response)?;
                let pair =
                    |item: &Value| Some((bytes(item.get("key_base64"))?, bytes(item.get("value_base64"))?));
                let pairs: Option<Vec<_>> = items.iter().map(pair).collect();
                pairs.map(Reply::Items).ok_or_else(Problem::unexpected_response)
            }
            Request::PutMany(pairs) => {
                let put = |(key, value): &(Bytes, Bytes)| {
                    let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
                    json!({ "put": { "key_base64": key, "value_base64": value } })
                };
                let operations: Vec<Value> = pairs.iter().map(put).collect();
                let body = json!({ "operations": operations });
                self.json(route, "POST", "/v1/batch", Some(body)).await.map(|_| Reply::Done)
            }
            Request::GetMany(keys) => {
                let get = |key: &Bytes| json!({ "get": { "key_base64": STANDARD.encode(key) } });
                let body = json!({ "operations": keys.iter().map(get).collect::<Vec<Value>>() });
                let response = self.json(route, "POST", "/v1/batch", Some(body)).await?;
                let results = response
                    .get("results")
                    .and_then(Value::as_array)
                    .ok_or_else(Problem::unexpected_response)?;
                Ok(Reply::Values(results.iter().map(|result| bytes(result.get("value_base64"))).collect()))
            }
        }
    }
}

/// Starts a connection on a stream, and spawns the task that drives it. That task's error can be ignored, because a
/// pending request receives it too.
async fn start(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    settings: &ClientSettings,
) -> Result<Sender, String> {
    let stream = TokioIo::new(stream);
    if settings.uses_http2 {
        let started = http2::handshake(TokioExecutor::new(), stream).await;
        let (sender, connection) = started.map_err(|error| error.to_string())?;
        tokio::task::spawn_local(connection);
        return Ok(Sender::Http2(sender));
    }
    let (sender, connection) = http1::handshake(stream).await.map_err(|error| error.to_string())?;
    tokio::task::spawn_local(connection);
    Ok(Sender::Http1(sender))
}

fn add_fields(Posting { delta, at_least, .. }: &Posting) -> Value {
    match at_least {
        Some(at_least) => json!({ "delta": delta, "at_least": at_least }),
        None => json!({ "delta": delta }),
    }
}

fn operation_of(effect: Effect) -> Value {
    match effect {
        Effect::Insert { key, value } => put_if_unchanged(&Change { key, found: None, value }),
        Effect::Add(posting) => {
            let mut add = add_fields(&posting);
            add["key_base64"] = STANDARD.encode(&posting.key).into();
            json!({ "add": add })
        }
        Effect::AddSpread { key, delta } => {
            json!({ "add_spread": { "key_base64": STANDARD.encode(key), "delta": delta } })
        }
        Effect::Send { queue, body } => {
            json!({ "send": { "queue": queue, "value_base64": STANDARD.encode(body) } })
        }
        Effect::Ack { queue, receipt } => json!({ "ack": { "queue": queue, "receipt": receipt } }),
    }
}

/// Returns the URL path of a key, with everything but letters and digits percent-encoded.
fn path(key: &[u8]) -> String {
    format!("/v1/kv/{}", percent_encode(key, NON_ALPHANUMERIC))
}

fn put_if_unchanged(change: &Change) -> Value {
    let (key, value) = (STANDARD.encode(&change.key), STANDARD.encode(&change.value));
    let version = change.found.as_ref().map_or(0, |found| found.version);
    json!({ "put": { "key_base64": key, "value_base64": value, "if_version": version } })
}

fn bytes(value: Option<&Value>) -> Option<Bytes> {
    STANDARD.decode(value?.as_str()?).ok().map(Bytes::from)
}

fn problem(status: u16) -> Problem {
    // 520 is UNKNOWN_OUTCOME, 500 is INTERNAL, and 424 is a partly applied batch.
    let fate = if matches!(status, 520 | 500 | 424) { Fate::Unknown } else { Fate::Rejected };
    Problem::new(format!("HTTP_{status}"), fate)
}

impl Target for KritaRest {
    async fn perform(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        let route = self.hints.route(caller, &request);
        with_timeout(caller, self.perform_unbounded(route, request))
            .await
            .inspect_err(|_| self.hints.forget(route))
    }
}
