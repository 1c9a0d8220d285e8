//! HTTP connections and their limits, in virtual time. The floods are written as raw bytes, because well-behaved
//! clients do not produce them.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use crate::support::World;
use bytes::Bytes;
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_net::accept::accept;
use krita_net::http::{
    Backlog, BodyError, BodySender, Done, HeaderMap, HttpEnd, HttpOptions, HttpServer, HttpService,
    IncomingBody, Method, OutgoingBody, Request, Response, StatusCode, Uri,
};
use krita_net::{AcceptOptions, Accepted, Lane, MemoryBudget};
use krita_runtime::{CoreId, Runtime, Stream, TaskClass, timeout};

mod h2;
mod idle;
mod streams;

/// A test service whose response depends on the request's path.
#[derive(Clone)]
struct Echo {
    world: World,
    /// Requests for `/slow` whose execution has begun.
    started: Rc<Cell<u32>>,
    answered: Rc<Cell<u32>>,
    is_overloaded: Rc<Cell<bool>>,
    /// Whether new requests come from a client that queues its calls.
    client_queues: Rc<Cell<bool>>,
    senders: Rc<RefCell<Vec<BodySender>>>,
}

impl HttpService for Echo {
    fn call(&self, request: Request<IncomingBody>) -> impl Future<Output = Response<OutgoingBody>> + 'static {
        let this = self.clone();
        async move {
            let path = request.uri().path().to_owned();
            let body = match path.as_str() {
                "/large" | "/done" => OutgoingBody::full(Bytes::from(vec![b'x'; 1 << 20])),
                "/slow" => {
                    this.started.set(this.started.get() + 1);
                    this.world.sleep(Duration::from_secs(30)).await;
                    OutgoingBody::full("slow".into())
                }
                "/unread" => OutgoingBody::empty(),
                "/wait" => std::future::pending().await,
                "/medium" => OutgoingBody::full(Bytes::from(vec![b'x'; 60_000])),
                "/watch" => {
                    let (mut sender, body) = OutgoingBody::channel();
                    sender.allow_pauses();
                    this.world.spawn(TaskClass::Foreground, "watch", async move {
                        while sender.send(Bytes::from_static(&[b'w'; 100_000])).await.is_ok() {}
                    });
                    body
                }
                "/stream" => {
                    let (sender, body) = OutgoingBody::channel();
                    this.senders.borrow_mut().push(sender);
                    body
                }
                _ => match request.into_body().collect(64 * 1024).await {
                    Ok(bytes) => OutgoingBody::full(bytes),
                    Err(error) => {
                        let mut response = Response::new(OutgoingBody::full(error.to_string().into()));
                        *response.status_mut() = match error {
                            BodyError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
                            BodyError::Timeout => StatusCode::REQUEST_TIMEOUT,
                            BodyError::Overloaded => StatusCode::TOO_MANY_REQUESTS,
                            BodyError::Broken(_) | BodyError::Reset => StatusCode::BAD_REQUEST,
                        };
                        return response;
                    }
                },
            };
            this.answered.set(this.answered.get() + 1);
            let mut response = Response::new(body);
            match path.as_str() {
                "/done" => _ = response.extensions_mut().insert(Done),
                "/close" => _ = response.headers_mut().insert("connection", "close".parse().unwrap()),
                "/upgrade" => *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS,
                _ => {}
            }
            response
        }
    }

    fn pushes_back(&self, _: u64, backlog: Backlog) -> bool {
        self.is_overloaded.get() || backlog == Backlog::Long
    }

    fn is_new_work(&self, request: &Request<IncomingBody>) -> bool {
        request.uri().path() != "/livez"
    }

    fn client_queues_calls(&self, _: &HeaderMap) -> bool {
        self.client_queues.get()
    }

    fn owner_to_delay(&self, request: &Request<IncomingBody>) -> Option<u64> {
        Some(u64::from(request.uri().path() == "/other"))
    }

    fn is_long_poll(&self, _: &Method, path: &str) -> bool {
        matches!(path, "/wait" | "/watch")
    }

    fn too_many_streams(&self, _: &Uri, _: &HeaderMap) -> Response<OutgoingBody> {
        Response::new(OutgoingBody::full("too many streams".into()))
    }

    fn overloaded(&self, dropped: &Response<OutgoingBody>) -> Response<OutgoingBody> {
        let is_done = dropped.extensions().get::<Done>().is_some();
        let mut response = Response::new(OutgoingBody::empty());
        *response.status_mut() =
            if is_done { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::TOO_MANY_REQUESTS };
        response
    }
}

type End = Rc<RefCell<Option<Result<(), HttpEnd>>>>;

/// A server with the given limits, in its own simulated world.
struct Bench {
    world: World,
    server: Rc<HttpServer<Echo>>,
    echo: Echo,
    memory: MemoryBudget,
}

impl Bench {
    fn new(options: HttpOptions) -> Self {
        Self::with_memory(options, MemoryBudget::new(256 << 20))
    }

    fn with_memory(options: HttpOptions, memory: MemoryBudget) -> Self {
        let world = World::default();
        let echo = Echo {
            world: world.clone(),
            started: Rc::default(),
            answered: Rc::default(),
            is_overloaded: Rc::default(),
            client_queues: Rc::default(),
            senders: Rc::default(),
        };
        let server = HttpServer::new(Runtime::clone(&world), echo.clone(), options, memory.clone());
        Self { world, server, echo, memory }
    }

    /// Returns a new connection, and the cell that receives its result.
    fn connect(&self) -> (Stream, End) {
        let (near, far) = self.world.pair();
        let end = End::default();
        let (world, server, note) = (self.world.clone(), self.server.clone(), end.clone());
        self.world.spawn(TaskClass::Foreground, "connection", async move {
            let options = AcceptOptions::new(None, CoreId(0), 1);
            if let Ok(Accepted::Http(connection)) = accept(&world, far, Bytes::new(), &options).await {
                let ended = server.serve(*connection).await;
                *note.borrow_mut() = Some(ended);
            }
        });
        (near, end)
    }
}

/// Reads everything until the other side closes, or sends nothing for a long time.
async fn read_all(world: &World, stream: &mut Stream) -> Vec<u8> {
    let mut all = Vec::new();
    let mut scratch = [0; 4096];
    while let Ok(Ok(read)) = timeout(world, Duration::from_secs(3600), stream.read(&mut scratch)).await {
        if read == 0 {
            break;
        }
        all.extend_from_slice(&scratch[..read]);
    }
    all
}

/// Reads until the given text has arrived.
async fn read_until(stream: &mut Stream, end: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    let mut scratch = [0; 4096];
    while !all.windows(end.len()).any(|window| window == end) {
        let read = stream.read(&mut scratch).await.unwrap();
        assert_ne!(read, 0, "closed after {:?}", String::from_utf8_lossy(&all));
        all.extend_from_slice(&scratch[..read]);
    }
    all
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Asserts that the connection has ended with the expected error.
fn ended(end: &End, expected: impl Fn(&HttpEnd) -> bool) {
    match &*end.borrow() {
        Some(Err(end)) => assert!(expected(end), "{end:?}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn overloaded_owner_waits_for_its_limit_but_others_do_not() {
    let bench = Bench::new(HttpOptions::default());
    let get = async |path: &str| {
        let (mut near, _) = bench.connect();
        near.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
        bench.world.sleep(Duration::from_millis(1)).await;
        near
    };
    bench.world.block_on(async {
        bench.echo.is_overloaded.set(true);
        get("/e").await;
        let mut connections = Vec::new();
        for _ in 0..20 {
            connections.push(get("/slow").await);
        }
        assert_eq!(bench.echo.started.get(), 7);
        bench.echo.is_overloaded.set(false);
        get("/livez").await;
        get("/other").await;
        assert_eq!(bench.echo.answered.get(), 3);

        // A disconnect frees a place, which a waiter that has left does not take.
        drop(connections.drain(8..12));
        bench.world.sleep(Duration::from_millis(1)).await;
        drop(connections.drain(..2));
        bench.world.sleep(Duration::from_millis(1)).await;
        assert_eq!(bench.echo.started.get(), 7 + 2);
        bench.world.sleep(Duration::from_secs(1)).await;
        assert_eq!(bench.echo.started.get(), 20 - 4, "no request waits longer");
    });
}

#[test]
fn limit_of_an_owner_ends_without_further_responses() {
    let bench = Bench::new(HttpOptions::default());
    let get = async |path: &str| {
        let (mut near, _) = bench.connect();
        near.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
        bench.world.sleep(Duration::from_millis(1)).await;
        near
    };
    bench.world.block_on(async {
        bench.echo.is_overloaded.set(true);
        get("/e").await;
        bench.world.sleep(Duration::from_secs(1)).await;
        let mut connections = Vec::new();
        for _ in 0..20 {
            connections.push(get("/slow").await);
        }
        assert_eq!(bench.echo.started.get(), 20);
    });
}

#[test]
fn requests_are_served_one_after_the_other_on_one_connection() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, end) = bench.connect();
        for _ in 0..3 {
            near.write_all(b"POST /e HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nhello").await.unwrap();
            let answer = text(&read_until(&mut near, b"hello").await);
            assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.contains("date: "), "{answer}");
        }
        near.close().await.unwrap();
        read_all(&bench.world, &mut near).await;
        assert!(matches!(*end.borrow(), Some(Ok(()))));
    });
    assert_eq!(bench.echo.answered.get(), 3);
}

#[test]
fn idle_connection_keeps_buffers_only_within_the_pool_and_loses_no_bytes_without_them() {
    const POST: &str = "POST /e HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nhello";
    let bench = Bench::new(HttpOptions::default());
    bench.memory.set_pool_limit(1 << 20);
    bench.world.block_on(async {
        let mut connections = Vec::from_iter((0..3).map(|_| bench.connect()));
        for (near, _) in &mut connections {
            // A pipelined request is cut off at every position while the connection is otherwise idle.
            for cut in 0..POST.len() {
                near.write_all([POST, &POST[..cut]].concat().as_bytes()).await.unwrap();
                read_until(near, b"hello").await;
                bench.world.let_tasks_run().await;
                near.write_all(&POST.as_bytes()[cut..]).await.unwrap();
                read_until(near, b"hello").await;
            }
        }
        assert_eq!(bench.memory.used_bytes(Lane::Buffers), 48 << 10, "only one has kept them");
        assert!(bench.memory.has_capacity(Lane::Buffers, 64 << 10), "half is left for native connections");

        // The end of a response waits in hyper's buffer when its request is no longer active.
        let (near, end) = &mut connections[2];
        near.write_all(("GET /medium HTTP/1.1\r\nhost: x\r\n\r\n".repeat(20) + POST).as_bytes())
            .await
            .unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"hello") {
            bench.world.sleep(Duration::from_millis(1)).await;
            let mut scratch = [0; 10_000];
            let read = near.read(&mut scratch).await.unwrap();
            assert_ne!(read, 0);
            received.extend_from_slice(&scratch[..read]);
        }
        let body = "x".repeat(60_000);
        assert_eq!(text(&received).matches(&body).count(), 20);
        let before = bench.world.now();
        assert_eq!(read_all(&bench.world, near).await, b"");
        assert!((74..=75).contains(&bench.world.now().since(before).as_secs()), "{:?}", end.borrow());
    });
}

#[test]
fn url_fragment_check_leaves_pipelined_bodies_unchanged() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, _) = bench.connect();
        let first = b"GET /e HTTP/1.1\r\nhost: x\r\n\r\nPOST /e HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\n";
        near.write_all(first).await.unwrap();
        read_until(&mut near, b"\r\n\r\n").await;
        near.write_all(b"\r\n#fff").await.unwrap();
        let answer = text(&read_until(&mut near, b"fff").await);
        assert!(answer.ends_with("\r\n\r\n#fff"), "{answer}");
        // The next request's target is still checked.
        near.write_all(b"GET /e#f HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let answer = text(&read_all(&bench.world, &mut near).await);
        assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    });
}

#[test]
fn malformed_request_gets_an_error_before_the_connection_closes() {
    let cases: [(&[u8], &str); 5] = [
        (b"GET /\x01 HTTP/1.1\r\n\r\n", "400"),
        (b"GET / HTTP/9.9\r\n\r\n", "400"),
        (b"GET / HTTP/1.1\r\nbad header\r\n\r\n", "400"),
        (b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n", "400"),
        (b"POST / HTTP/1.1\r\ncontent-length: -1\r\n\r\n", "400"),
    ];
    for (input, status) in cases {
        let bench = Bench::new(HttpOptions::default());
        bench.world.block_on(async {
            let (mut near, _) = bench.connect();
            near.write_all(input).await.unwrap();
            let answer = text(&read_all(&bench.world, &mut near).await);
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{input:?}: {answer}");
        });
        assert!(bench.world.passed() < Duration::from_secs(100), "{:?}", bench.world.passed());
    }
}

#[test]
fn headers_are_bounded_in_size_number_and_time() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let large = format!("GET / HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(40 * 1024));
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "x: y\r\n".repeat(200));
        for input in [large, many] {
            let (mut near, _) = bench.connect();
            near.write_all(input.as_bytes()).await.unwrap();
            let answer = text(&read_all(&bench.world, &mut near).await);
            assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
        }
        let before = bench.world.now();
        let (mut near, end) = bench.connect();
        let world = bench.world.clone();
        let (mut slow, loris) = bench.connect();
        bench.world.spawn(TaskClass::Foreground, "loris", async move {
            for byte in b"GET / HTTP/1.1\r\nhost: example.org\r\nx: y\r\n\r\n" {
                if slow.write_all(&[*byte]).await.is_err() {
                    return;
                }
                world.sleep(Duration::from_secs(1)).await;
            }
        });
        near.write_all(b"GET /").await.unwrap();
        let answer = read_all(&bench.world, &mut near).await;
        assert!(answer.is_empty(), "{answer:?}");
        assert!(bench.world.now().since(before) < Duration::from_secs(13));
        bench.world.sleep(Duration::from_secs(2)).await;
        ended(&end, |end| matches!(end, HttpEnd::SlowHeaders));
        bench.world.sleep(Duration::from_secs(5)).await;
        ended(&loris, |end| matches!(end, HttpEnd::SlowHeaders));
    });
}

#[test]
fn bodies_are_bounded_in_size_and_time() {
    let bench = Bench::new(HttpOptions { body_bytes_max: 1000, ..HttpOptions::default() });
    bench.world.block_on(async {
        let (mut near, _) = bench.connect();
        near.write_all(b"PUT / HTTP/1.1\r\ncontent-length: 1001\r\n\r\n").await.unwrap();
        let answer = text(&read_all(&bench.world, &mut near).await);
        assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");

        let (mut near, _) = bench.connect();
        near.write_all(b"PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n").await.unwrap();
        for _ in 0..11 {
            near.write_all(format!("64\r\n{}\r\n", "z".repeat(100)).as_bytes()).await.unwrap();
        }
        let answer = text(&read_all(&bench.world, &mut near).await);
        assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");

        let before = bench.world.now();
        let (mut near, _) = bench.connect();
        near.write_all(b"PUT / HTTP/1.1\r\ncontent-length: 100\r\n\r\nslow").await.unwrap();
        let answer = text(&read_until(&mut near, b"in time").await);
        assert!(answer.starts_with("HTTP/1.1 408 "), "{answer}");
        assert!(bench.world.now().since(before) < Duration::from_secs(13));
    });
    assert_eq!(bench.memory.used_bytes(Lane::SmallRequests), 0, "nothing is held");
}

/// Opens a connection and sends the first byte of a body of 30,000 bytes.
async fn begin_upload(bench: &Bench) -> Stream {
    let (mut stream, _) = bench.connect();
    stream.write_all(b"PUT / HTTP/1.1\r\ncontent-length: 30000\r\n\r\nx").await.unwrap();
    bench.world.sleep(Duration::from_millis(1)).await;
    stream
}

async fn assert_status(stream: &mut Stream, status: u16) {
    let answer = text(&read_until(stream, b"\r\n\r\n").await);
    assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
}

#[test]
fn the_memory_for_bodies_is_shared_by_all_connections_of_a_core() {
    let bench = Bench::with_memory(HttpOptions::default(), MemoryBudget::new(50_000));
    bench.world.block_on(async {
        let mut first = begin_upload(&bench).await;
        assert_eq!(bench.memory.used_bytes(Lane::SmallRequests), 30_000);
        assert_status(&mut begin_upload(&bench).await, 429).await;
        first.write_all(&[b'x'; 29_999]).await.unwrap();
        assert_status(&mut first, 200).await;
    });
}

#[test]
fn tiny_body_is_served_while_a_larger_body_waits_for_memory() {
    let bench = Bench::with_memory(HttpOptions::default(), MemoryBudget::new(50_000));
    bench.world.block_on(async {
        let (mut first, mut second) = (begin_upload(&bench).await, begin_upload(&bench).await);
        let (mut tiny, _) = bench.connect();
        tiny.write_all(b"PUT / HTTP/1.1\r\ncontent-length: 1\r\n\r\nx").await.unwrap();
        assert_status(&mut tiny, 200).await;
        assert_eq!(bench.memory.statistics().waiting, 1);
        for stream in [&mut first, &mut second] {
            stream.write_all(&[b'x'; 29_999]).await.unwrap();
            assert_status(stream, 200).await;
        }
    });
}

#[test]
fn unread_responses_close_the_connection() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, end) = bench.connect();
        near.write_all(b"GET /large HTTP/1.1\r\n\r\n").await.unwrap();
        bench.world.sleep(Duration::from_secs(130)).await;
        ended(&end, |end| matches!(end, HttpEnd::Stalled));
        drop(near);
    });
}

#[test]
fn overload_status_shows_whether_the_request_had_an_effect() {
    let bench = Bench::with_memory(HttpOptions::default(), MemoryBudget::new(3 << 19));
    bench.world.block_on(async {
        let (mut slow, _) = bench.connect();
        slow.write_all(b"GET /large HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        bench.world.sleep(Duration::from_millis(1)).await;
        for (path, status) in [("/large", "429"), ("/done", "500")] {
            let (mut near, _) = bench.connect();
            let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
            near.write_all(request.as_bytes()).await.unwrap();
            let answer = text(&read_until(&mut near, b"\r\n\r\n").await);
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {answer}");
        }
    });
}

#[test]
fn idle_connections_are_closed() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, end) = bench.connect();
        near.write_all(b"GET /e HTTP/1.1\r\n\r\n").await.unwrap();
        let before = bench.world.now();
        read_all(&bench.world, &mut near).await;
        let passed = bench.world.now().since(before);
        assert!((74..80).contains(&passed.as_secs()), "{passed:?}");
        assert!(matches!(*end.borrow(), Some(Ok(()))), "{:?}", end.borrow());
    });
}

#[test]
fn client_can_detect_an_aborted_response_body() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, _) = bench.connect();
        near.write_all(b"GET /stream HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        bench.world.sleep(Duration::from_millis(1)).await;
        let mut sender = bench.echo.senders.borrow_mut().pop().unwrap();
        sender.send("part".into()).await.unwrap();
        drop(sender);
        let answer = text(&read_all(&bench.world, &mut near).await);
        assert!(answer.ends_with("4\r\npart\r\n"), "no last chunk: {answer}");

        let (mut near, _) = bench.connect();
        near.write_all(b"GET /stream HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        bench.world.sleep(Duration::from_millis(1)).await;
        let mut sender = bench.echo.senders.borrow_mut().pop().unwrap();
        drop(near);
        assert!(sender.send(Bytes::from(vec![0; 1 << 20])).await.is_err(), "the client has disconnected");
    });
}

#[test]
fn shutdown_closes_idle_connections_and_drains_busy_ones() {
    let bench =
        Bench::new(HttpOptions { shutdown_timeout: Duration::from_secs(60), ..HttpOptions::default() });
    bench.world.block_on(async {
        let (mut idle, _) = bench.connect();
        idle.write_all(b"GET /e HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        read_until(&mut idle, b"\r\n\r\n").await;
        let (mut busy, _) = bench.connect();
        busy.write_all(b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        bench.world.sleep(Duration::from_millis(1)).await;
        bench.server.close();
        let before = bench.world.now();
        assert_eq!(read_all(&bench.world, &mut idle).await, b"");
        assert!(bench.world.now().since(before) < Duration::from_secs(3));
        // A client that connects during the shutdown gets a response too.
        let (mut late, _) = bench.connect();
        bench.world.sleep(Duration::from_millis(1)).await;
        late.write_all(b"GET /late HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let answer = text(&read_all(&bench.world, &mut late).await);
        assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.contains("connection: close"), "{answer}");
        let answer = text(&read_all(&bench.world, &mut busy).await);
        assert!(answer.contains("connection: close") && answer.ends_with("slow"), "{answer}");
        bench.server.closed().await;
    });
}

/// Sends all of `input` without reading any response, like a flooding client. Returns when the server closes the
/// connection.
async fn flood(stream: &mut Stream, world: &World, input: Vec<u8>) {
    let (mut reader, mut writer) = futures_util::io::AsyncReadExt::split(stream);
    let write = async {
        let _ = writer.write_all(&input).await;
    };
    let read = async {
        let mut scratch = [0; 4096];
        while matches!(reader.read(&mut scratch).await, Ok(read) if read > 0) {}
    };
    let both = async { futures_util::future::join(write, read).await };
    let _ = timeout(world, Duration::from_secs(300), both).await;
}

#[test]
fn http2_is_served_and_sends_goaway_on_shutdown() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, end) = bench.connect();
        near.write_all(h2::PREFACE).await.unwrap();
        near.write_all(&h2::get(1, "/large")).await.unwrap();
        near.write_all(&h2::get(3, "/e")).await.unwrap();
        bench.world.sleep(Duration::from_millis(10)).await;
        bench.server.close();
        let frames = h2::frames(&read_all(&bench.world, &mut near).await);
        assert!(frames.iter().any(|(kind, _, stream, _)| (*kind, *stream) == (h2::HEADERS, 3)));
        let sent: usize = frames
            .iter()
            .filter(|(kind, _, stream, _)| (*kind, *stream) == (h2::DATA, 1))
            .map(|(.., payload)| payload.len())
            .sum();
        assert_eq!(sent, 65_535, "as much as the other side's window takes");
        assert!(frames.iter().any(|(kind, ..)| *kind == h2::GOAWAY));
        ended(&end, |end| matches!(end, HttpEnd::Closing));
    });
}

#[test]
fn reset_request_body_is_rejected() {
    const CODES: [(&str, u8); 2] = [("no error", 0), ("cancelled", 8)];
    for (name, code) in CODES {
        let bench = Bench::new(HttpOptions::default());
        bench.world.block_on(async {
            let (mut near, _) = bench.connect();
            near.write_all(h2::PREFACE).await.unwrap();
            near.write_all(&[h2::post(1, "/e"), h2::frame(h2::DATA, 0, 1, b"par")].concat()).await.unwrap();
            bench.world.sleep(Duration::from_millis(1)).await;
            near.write_all(&h2::frame(h2::RESET, 0, 1, &[0, 0, 0, code])).await.unwrap();
            bench.world.sleep(Duration::from_millis(1)).await;
            assert_eq!(bench.echo.answered.get(), 0, "{name}: a partial body was accepted");
            let whole = [h2::post(3, "/e"), h2::frame(h2::DATA, h2::END_STREAM, 3, b"whole")].concat();
            near.write_all(&whole).await.unwrap();
            bench.world.sleep(Duration::from_millis(1)).await;
            assert_eq!(bench.echo.answered.get(), 1, "{name}");
        });
    }
}

#[test]
fn rapid_resets_close_only_the_offending_connection() {
    for pause in [false, true] {
        let bench = Bench::new(HttpOptions::default());
        bench.world.block_on(async {
            let (mut other, _) = bench.connect();
            let (mut near, end) = bench.connect();
            near.write_all(h2::PREFACE).await.unwrap();
            // The resets are sent either all at once, before the server reads any request, or one by one, so that each
            // request starts.
            let mut input = Vec::new();
            for number in 0..2_000u32 {
                let stream = 2 * number + 1;
                input.extend_from_slice(&h2::get(stream, "/slow"));
                input.extend_from_slice(&h2::frame(h2::RESET, 0, stream, &[0, 0, 0, 8]));
                if pause && near.write_all(&std::mem::take(&mut input)).await.is_err() {
                    break;
                }
                if pause {
                    bench.world.sleep(Duration::from_micros(10)).await;
                }
            }
            flood(&mut near, &bench.world, input).await;
            ended(&end, |end| matches!(end, HttpEnd::Resets | HttpEnd::Protocol(_)));
            other.write_all(b"GET /e HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
            read_until(&mut other, b"\r\n\r\n").await;
        });
    }
}

#[test]
fn control_frame_floods_close_the_connection() {
    let settings = h2::frame(h2::SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0]);
    let ping = h2::frame(h2::PING, 0, 0, &[7; 8]);
    let mut continuation = h2::frame(h2::HEADERS, 0, 1, &[0x82]);
    continuation.extend_from_slice(&h2::frame(h2::CONTINUATION, 0, 1, &[0; 16]));
    let endless = h2::frame(h2::CONTINUATION, 0, 1, &[0, 1, b'a', 1, b'b']).repeat(100_000);
    let floods = [
        ("pings", ping.repeat(400_000)),
        ("settings", settings.repeat(400_000)),
        ("continuations", [continuation, endless].concat()),
        ("empty data", [h2::get(1, "/e"), h2::frame(h2::DATA, 0, 1, &[]).repeat(1_000_000)].concat()),
    ];
    for (name, input) in floods {
        let bench = Bench::new(HttpOptions::default());
        bench.world.block_on(async {
            let (mut near, end) = bench.connect();
            near.write_all(h2::PREFACE).await.unwrap();
            flood(&mut near, &bench.world, input).await;
            let end = end.borrow();
            assert!(matches!(&*end, Some(Err(HttpEnd::Chatter | HttpEnd::Protocol(_)))), "{name}: {end:?}");
        });
        assert!(bench.world.passed() < Duration::from_secs(10), "{name}: {:?}", bench.world.passed());
    }
}

#[test]
fn oversized_http2_headers_are_refused() {
    let bench = Bench::new(HttpOptions::default());
    bench.world.block_on(async {
        let (mut near, _) = bench.connect();
        near.write_all(h2::PREFACE).await.unwrap();
        let mut input = h2::frame(h2::HEADERS, h2::END_STREAM, 1, &[0x82, 0x86, 0x84]);
        for part in 0..10 {
            // A literal field of 8,000 bytes.
            let mut field = vec![0, 1, b'a', 0x7f, 0xc1, 0x3d];
            field.extend_from_slice(&[b'v'; 8000]);
            let flags = if part == 9 { h2::END_HEADERS } else { 0 };
            input.extend_from_slice(&h2::frame(h2::CONTINUATION, flags, 1, &field));
        }
        near.write_all(&input).await.unwrap();
        near.write_all(&h2::get(3, "/e")).await.unwrap();
        bench.world.sleep(Duration::from_secs(1)).await;
        near.close().await.unwrap();
        let frames = h2::frames(&read_all(&bench.world, &mut near).await);
        let refused = frames.iter().any(|(kind, _, stream, _)| match *kind {
            // The answer is 431, a reset of the stream, or the end of the connection.
            h2::HEADERS => *stream == 1,
            h2::RESET => *stream == 1,
            h2::GOAWAY => true,
            _ => false,
        });
        assert!(refused, "{frames:?}");
    });
    assert!(bench.echo.answered.get() <= 1);
}
