//! Tests of the proxy against fake nodes in the same process.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use hyper::header::HeaderMap;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kritaclient::Options;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::guard::Guard;
use super::proxy;
use super::upstream::Upstream;

/// Every response of a fake node is this event, in a stream that never ends.
const EVENT: &str = "data: event\n\n";

struct EventStream(Option<Bytes>);

impl Body for EventStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.take().map_or(Poll::Pending, |event| Poll::Ready(Some(Ok(Frame::data(event)))))
    }
}

#[derive(Clone, Copy)]
enum Behavior {
    Respond,
    /// Closes the connection once a request has arrived.
    Crash,
}

struct Node {
    address: SocketAddr,
    /// The headers of each request so far.
    requests: Arc<Mutex<Vec<HeaderMap>>>,
}

impl Node {
    async fn start(behavior: Behavior) -> Self {
        let (listener, address) = listen().await;
        let requests: Arc<Mutex<Vec<HeaderMap>>> = Arc::default();
        let recorded = requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let crash = Arc::new(Notify::new());
                let service = service_fn(|request: Request<Incoming>| {
                    recorded.lock().unwrap().push(request.headers().clone());
                    let crash = crash.clone();
                    async move {
                        if let Behavior::Crash = behavior {
                            crash.notify_one();
                            std::future::pending::<()>().await;
                        }
                        Ok::<_, Infallible>(Response::new(EventStream(Some(EVENT.into()))))
                    }
                });
                let server = http2::Builder::new(TokioExecutor::new());
                tokio::select! {
                    _ = server.serve_connection(TokioIo::new(stream), service) => {}
                    () = crash.notified() => {}
                }
            }
        });
        Self { address, requests }
    }

    fn requests(&self) -> Vec<HeaderMap> {
        self.requests.lock().unwrap().clone()
    }
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn own_user_id() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Starts a proxy for this user, and returns its address.
async fn start_proxy(user_id: u32, nodes: &[&Node]) -> SocketAddr {
    let nodes = nodes.iter().map(|node| node.address.to_string());
    let upstream = Upstream::new(&Options::new("test", nodes).insecure().token("secret")).unwrap();
    let upstream = upstream.with_cluster_id(&[0x0a, 0x0b]);
    let (listener, address) = listen().await;
    tokio::spawn(proxy::serve(listener, Guard::new(address, user_id), upstream));
    address
}

/// Sends a request with these header lines, in which PORT stands for the proxy's port. Returns the status once the
/// response has ended or its event has arrived.
async fn send(proxy: SocketAddr, method: &str, headers: &[&str]) -> u16 {
    let headers = headers.join("\r\n").replace("PORT", &proxy.port().to_string());
    let mut stream = TcpStream::connect(proxy).await.unwrap();
    let request = format!("{method} /v1/watch HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !String::from_utf8_lossy(&response).contains(EVENT)
        && stream.read_buf(&mut response).await.unwrap() > 0
    {}
    String::from_utf8(response).unwrap()["HTTP/1.1 ".len()..][..3].parse().unwrap()
}

const HOST: &str = "host: 127.0.0.1:PORT";

#[tokio::test]
async fn proxy_adds_the_token_to_a_console_request_and_streams_the_response() {
    let node = Node::start(Behavior::Respond).await;
    let proxy = start_proxy(own_user_id(), &[&node]).await;
    let headers = [HOST, "origin: http://127.0.0.1:PORT", "sec-fetch-site: same-origin", "cookie: other=app"];
    assert_eq!(send(proxy, "POST", &headers).await, 200);
    assert_eq!(send(proxy, "GET", &["host: localhost:PORT", "sec-fetch-site: none"]).await, 200);
    for headers in node.requests() {
        assert_eq!(headers["authorization"], "Bearer secret");
        assert_eq!(headers["krita-cluster"], "test");
        assert_eq!(headers["krita-cluster-id"], "0a0b");
        assert!(!headers.contains_key("origin") && !headers.contains_key("cookie"));
    }
}

#[tokio::test]
async fn proxy_follows_a_rotated_token() {
    let node = Node::start(Behavior::Respond).await;
    let file = std::env::temp_dir().join(format!("krita-ui-token-{}", std::process::id()));
    let options = Options::new("test", [node.address.to_string()]).insecure().token("old");
    let upstream = Upstream::new(&options).unwrap().with_token_file(Some(file.clone()));
    let (listener, address) = listen().await;
    tokio::spawn(proxy::serve(listener, Guard::new(address, own_user_id()), upstream));
    for (text, expected) in [("", "Bearer old"), ("new\n", "Bearer new")] {
        std::fs::write(&file, text).unwrap();
        assert_eq!(send(address, "GET", &[HOST]).await, 200);
        assert_eq!(node.requests().last().unwrap()["authorization"], expected);
    }
    std::fs::remove_file(&file).unwrap();
}

#[tokio::test]
async fn proxy_rejects_foreign_origins_and_host_names() {
    let node = Node::start(Behavior::Respond).await;
    let proxy = start_proxy(own_user_id(), &[&node]).await;
    for headers in [
        &["host: rebound.example:PORT", "origin: http://rebound.example:PORT"][..],
        &["host: 127.0.0.1:PORT.example"],
        &["host: 127.0.0.1"],
        &["accept: */*"],
        &[HOST, "host: rebound.example"],
        &[HOST, "origin: http://127.0.0.1:1"],
        &[HOST, "origin: null"],
        &[HOST, "sec-fetch-site: same-site"],
        &[HOST, "sec-fetch-site: cross-site"],
    ] {
        for method in ["GET", "POST"] {
            assert_eq!(send(proxy, method, headers).await, 403, "{method} {headers:?}");
        }
    }
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn proxy_rejects_connections_from_other_users() {
    let node = Node::start(Behavior::Respond).await;
    let proxy = start_proxy(own_user_id() + 1, &[&node]).await;
    assert_eq!(send(proxy, "GET", &[HOST]).await, 403);
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn interrupted_read_is_repeated_on_the_next_node() {
    let (first, second) = (Node::start(Behavior::Crash).await, Node::start(Behavior::Respond).await);
    let proxy = start_proxy(own_user_id(), &[&first, &second]).await;
    assert_eq!(send(proxy, "GET", &[HOST]).await, 200);
    assert_eq!((first.requests().len(), second.requests().len()), (1, 1));
}

#[tokio::test]
async fn interrupted_write_is_not_repeated() {
    let (first, second) = (Node::start(Behavior::Crash).await, Node::start(Behavior::Respond).await);
    let proxy = start_proxy(own_user_id(), &[&first, &second]).await;
    assert_eq!(send(proxy, "DELETE", &[HOST]).await, 520);
    assert!(second.requests().is_empty());
    assert_eq!(send(proxy, "DELETE", &[HOST]).await, 200);
}

#[tokio::test]
async fn read_returns_bad_gateway_if_no_node_responds() {
    let node = Node::start(Behavior::Crash).await;
    assert_eq!(send(start_proxy(own_user_id(), &[&node]).await, "GET", &[HOST]).await, 502);
}
