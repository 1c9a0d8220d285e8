//! Tests with thousands of streams on one HTTP/2 connection: their memory limits, and which cancellations close the
//! connection.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::io::WriteHalf;
use krita_runtime::Stream;

use super::*;

const WINDOW_UPDATE: u8 = 8;
const MILLISECOND: Duration = Duration::from_millis(1);

/// A client that always reads its socket, but never extends the window of a stream.
struct Client {
    world: World,
    writer: WriteHalf<Stream>,
    received: Rc<RefCell<Vec<u8>>>,
    end: End,
    /// The number of requests so far. Request `n` has stream `2n + 1`.
    requests: u32,
}

impl Client {
    async fn connect(bench: &Bench, stream_window: u32) -> Self {
        let (stream, end) = bench.connect();
        let ((mut reader, writer), received) = (stream.split(), Rc::<RefCell<Vec<u8>>>::default());
        let all = received.clone();
        bench.world.spawn(TaskClass::Foreground, "reader", async move {
            let mut scratch = [0; 4096];
            while let Ok(read @ 1..) = reader.read(&mut scratch).await {
                all.borrow_mut().extend_from_slice(&scratch[..read]);
            }
        });
        let mut client = Self { world: bench.world.clone(), writer, received, end, requests: 0 };
        let settings = h2::frame(h2::SETTINGS, 0, 0, &[&[0, 4][..], &stream_window.to_be_bytes()].concat());
        let window = h2::frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        client.send(&[h2::PREFACE, &settings, &window].concat()).await;
        client
    }

    /// Writes the bytes, unless the connection has ended, and lets the server process them.
    async fn send(&mut self, bytes: &[u8]) {
        let _ = self.writer.write_all(bytes).await;
        self.world.sleep(MILLISECOND).await;
    }

    /// Sends the frames that `frames` returns for each of `count` new streams.
    async fn start(&mut self, count: u32, frames: impl Fn(u32) -> Vec<u8>) -> Range<u32> {
        let requests = self.requests..self.requests + count;
        self.requests = requests.end;
        self.send(&Vec::from_iter(requests.clone().flat_map(|number| frames(2 * number + 1)))).await;
        requests
    }

    async fn get(&mut self, count: u32, path: &str) -> Range<u32> {
        self.start(count, |stream| h2::get(stream, path)).await
    }

    async fn cancel(&mut self, requests: Range<u32>) {
        self.send(&Vec::from_iter(requests.flat_map(|number| reset(2 * number + 1)))).await;
    }

    /// Returns the response bodies received so far, keyed by request number.
    fn bodies(&self) -> BTreeMap<u32, Vec<u8>> {
        let mut bodies = BTreeMap::<u32, Vec<u8>>::new();
        for (_, _, stream, payload) in
            h2::frames(&self.received.borrow()).into_iter().filter(|frame| frame.0 == h2::DATA)
        {
            bodies.entry(stream / 2).or_default().extend(payload);
        }
        bodies
    }

    /// The latest limit on streams, and how many SETTINGS frames the server has sent.
    fn advertised(&self) -> (u32, usize) {
        let frames = h2::frames(&self.received.borrow());
        let settings: Vec<_> = frames.iter().filter(|it| (it.0, it.1) == (h2::SETTINGS, 0)).collect();
        let limit = settings.last().unwrap().3.chunks(6).find(|it| it[1] == 3).unwrap();
        (u32::from_be_bytes(limit[2..].try_into().unwrap()), settings.len())
    }

    async fn assert_served(&mut self) {
        let request = self.start(1, |stream| echo(stream, b"hello")).await.start;
        assert!(self.end.borrow().is_none(), "{:?}", self.end.borrow());
        assert_eq!(self.bodies()[&request], b"hello");
    }
}

fn reset(stream: u32) -> Vec<u8> {
    h2::frame(h2::RESET, 0, stream, &[0, 0, 0, 8])
}

/// A request whose stream is ended by a separate frame, as some gRPC libraries send it.
fn echo(stream: u32, body: &[u8]) -> Vec<u8> {
    let data = [h2::frame(h2::DATA, 0, stream, body), h2::frame(h2::DATA, h2::END_STREAM, stream, &[])];
    [h2::post(stream, "/e"), data.concat()].concat()
}

/// The header block of `POST /` with a `content-length`.
fn upload_head(bytes: usize) -> Vec<u8> {
    let length = bytes.to_string();
    [&[0x83, 0x86, 0x84, 0x0f, 0x0d, length.len() as u8][..], length.as_bytes()].concat()
}

fn run(bench: &Bench, stream_window: u32, test: impl AsyncFnOnce(Client)) {
    bench.world.block_on(async { test(Client::connect(bench, stream_window).await).await });
}

#[test]
fn long_polls_do_not_block_other_requests_and_may_be_cancelled_at_any_time() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 100, async |mut client| {
        let staying = client.get(5_000, "/wait").await;
        client.assert_served().await;
        let young = client.get(5_000, "/wait").await;
        client.cancel(young).await;
        // Each request is cancelled before the server has seen it, at a rate of 8,000 per second.
        for _ in 0..10 {
            client.start(4_000, |stream| [h2::get(stream, "/wait"), reset(stream)].concat()).await;
            bench.world.sleep(500 * MILLISECOND).await;
        }
        client.cancel(staying).await;
        client.assert_served().await;
    });
}

#[test]
fn rapid_resets_of_any_request_type_close_the_connection() {
    type Request = fn(u32) -> Vec<u8>;
    let floods: [(Request, u32); 4] = [
        (|stream| h2::get(stream, "/slow"), 600),
        (|stream| h2::get(stream, "/medium"), 600),
        (|stream| h2::post(stream, "/e"), 600),
        (|stream| h2::get(stream, "/wait"), 21_000),
    ];
    for (request, count) in floods {
        run(&Bench::new(HttpOptions::default()), 100, async |mut client| {
            client.start(count, |stream| [request(stream), reset(stream)].concat()).await;
            ended(&client.end, |end| matches!(end, HttpEnd::Resets));
        });
    }
}

#[test]
fn cancelling_a_timed_out_request_does_not_count_as_a_rapid_reset() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 100, async |mut client| {
        for _ in 0..20 {
            let requests = client.get(200, "/slow").await;
            bench.world.sleep(100 * MILLISECOND).await;
            client.cancel(requests).await;
        }
        client.assert_served().await;
    });
}

#[test]
fn burst_of_requests_is_queued_and_may_be_cancelled() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 100, async |mut client| {
        let requests = client.get(5_000, "/slow").await;
        assert_eq!(bench.echo.started.get(), 256);
        client.cancel(requests).await;
        assert!(bench.echo.started.get() <= 512, "cancelled requests leave the queue without being executed");

        let before = bench.echo.answered.get();
        client.get(256, "/slow").await;
        client.start(5_000, |stream| echo(stream, b"x")).await;
        assert_eq!(bench.echo.answered.get(), before);
        bench.world.sleep(Duration::from_secs(31)).await;
        assert_eq!(bench.echo.answered.get(), before + 5_256, "{:?}", client.end.borrow());
        client.assert_served().await;
    });
}

#[test]
fn overload_lowers_the_advertised_streams_until_it_ends() {
    let bench = Bench::new(HttpOptions::default());
    bench.echo.client_queues.set(true);
    run(&bench, 100, async |mut client| {
        bench.echo.is_overloaded.set(true);
        for _ in 0..40 {
            client.assert_served().await;
        }
        assert_eq!(client.advertised().0, 2);
        client.get(50, "/wait").await;
        assert_eq!(client.advertised().0, 2 + 50, "long polls do not count");
        client.send(&h2::frame(h2::SETTINGS, 1, 0, &[]).repeat(client.advertised().1)).await;

        bench.echo.is_overloaded.set(false);
        client.start(40, |stream| echo(stream, b"x")).await;
        assert_eq!(bench.echo.answered.get(), 80, "streams that cross a lower limit are served");
        assert!((11 + 50..=12 + 50).contains(&client.advertised().0), "{:?}", client.advertised());
        bench.world.sleep(Duration::from_secs(7)).await;
        assert_eq!(client.advertised().0, HttpOptions::default().streams_max);
        client.assert_served().await;
    });
}

#[test]
fn first_request_of_a_client_that_does_not_queue_restores_the_streams_for_good() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 100, async |mut client| {
        bench.echo.is_overloaded.set(true);
        for (client_queues, streams) in [(true, 2), (false, 20_000), (true, 20_000)] {
            bench.echo.client_queues.set(client_queues);
            for _ in 0..10 {
                client.assert_served().await;
            }
            assert_eq!(client.advertised().0, streams);
        }
    });
}

#[test]
fn overload_holds_only_the_new_work_of_a_client_that_does_not_queue() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 100, async |mut client| {
        bench.echo.is_overloaded.set(true);
        client.assert_served().await;
        client.get(100, "/slow").await;
        let cancelled = client.get(900, "/slow").await;
        assert_eq!(bench.echo.started.get(), 7);
        for path in ["/livez", "/other", "/watch"] {
            client.get(1, path).await;
        }
        assert_eq!(bench.echo.answered.get(), 1 + 3);

        client.cancel(cancelled).await;
        bench.world.sleep(Duration::from_secs(1)).await;
        assert_eq!(bench.echo.started.get(), 100, "no request waits longer");
        assert!(client.end.borrow().is_none(), "cancelling a held request is no rapid reset");
        assert_eq!(client.advertised(), (HttpOptions::default().streams_max, 1));
    });
}

#[test]
fn held_bodies_leave_half_of_the_window_to_other_requests() {
    let sized: fn(u32) -> Vec<u8> = |stream| {
        let head = h2::frame(h2::HEADERS, h2::END_HEADERS, stream, &upload_head(16_000));
        [head, h2::frame(h2::DATA, h2::END_STREAM, stream, &[b'x'; 16_000])].concat()
    };
    for (upload, held) in [(sized, (1 << 20) / 16_000), (|stream| echo(stream, b"x"), 0)] {
        let bench = Bench::new(HttpOptions::default());
        run(&bench, 20_000, async |mut client| {
            bench.echo.is_overloaded.set(true);
            client.assert_served().await;
            client.get(7, "/slow").await;
            for _ in 0..20 {
                client.start(10, upload).await;
            }
            assert_eq!(bench.echo.answered.get(), 1 + 200 - held);
            bench.world.sleep(Duration::from_secs(1)).await;
            assert_eq!(bench.echo.answered.get(), 1 + 200, "{:?}", client.end.borrow());
            assert_eq!(bench.memory.used_bytes(Lane::Streams), 0);
        });
    }
}

#[test]
fn body_that_is_streamed_in_tiny_frames_survives_overload() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 20_000, async |mut client| {
        bench.echo.is_overloaded.set(true);
        client.assert_served().await;
        client.get(7, "/slow").await;
        let request = client.start(1, |stream| h2::post(stream, "/e")).await.start;
        for _ in 0..60 {
            client.send(&h2::frame(h2::DATA, 0, 2 * request + 1, b"x").repeat(100)).await;
        }
        client.send(&h2::frame(h2::DATA, h2::END_STREAM, 2 * request + 1, &[])).await;
        assert!(client.end.borrow().is_none(), "{:?}", client.end.borrow());
        assert_eq!(client.bodies()[&request].len(), 6_000);
    });
}

#[test]
fn upload_that_is_rejected_for_lack_of_memory_is_not_reset() {
    let bench = Bench::with_memory(HttpOptions::default(), MemoryBudget::new(1 << 20));
    let _full = bench.memory.charge(Lane::SmallRequests, 1 << 20);
    run(&bench, 100, async |mut client| {
        client.start(5, |stream| h2::frame(h2::HEADERS, h2::END_HEADERS, stream, &upload_head(20_000))).await;
        bench.world.sleep(Duration::from_secs(3)).await;
        assert_eq!(client.bodies().len(), 5);
        assert!(h2::frames(&client.received.borrow()).iter().all(|frame| frame.0 != h2::RESET));
    });
}

#[test]
fn streams_that_a_core_resets_are_bounded_by_its_memory() {
    let bench = Bench::new(HttpOptions::default());
    bench.memory.set_pool_limit(1 << 20);
    run(&bench, 100, async |mut client| {
        let unread = |stream| h2::post(stream, "/unread");
        for _ in 0..10 {
            client.start(100, unread).await;
            bench.world.sleep(Duration::from_secs(3)).await;
        }
        client.assert_served().await;
        for _ in 0..4 {
            client.start(100, unread).await;
        }
        ended(&client.end, |end| matches!(end, HttpEnd::OwnResets));

        let mut other = Client::connect(&bench, 100).await;
        other.start(40, unread).await;
        other.assert_served().await;
    });
}

#[test]
fn overload_spares_a_connection_without_new_work() {
    let bench = Bench::new(HttpOptions::default());
    bench.echo.client_queues.set(true);
    run(&bench, 100, async |mut client| {
        bench.echo.is_overloaded.set(true);
        client.get(40, "/livez").await;
        assert_eq!(bench.echo.answered.get(), 40);
        assert_eq!(client.advertised().0, HttpOptions::default().streams_max);
    });
}

#[test]
fn long_queue_for_permits_lowers_the_advertised_streams() {
    let bench = Bench::new(HttpOptions::default());
    bench.echo.client_queues.set(true);
    run(&bench, 100, async |mut client| {
        client.get(1_000, "/slow").await;
        bench.world.sleep(Duration::from_millis(30_100)).await;
        // 744 requests remain, and a change of less than an eighth is not advertised.
        assert!((744..850).contains(&client.advertised().0), "{:?}", client.advertised());
    });
}

#[test]
fn queued_uploads_succeed_even_if_their_total_exceeds_the_main_memory_budget() {
    let bench = Bench::with_memory(HttpOptions::default(), MemoryBudget::new(4 << 20));
    run(&bench, 100, async |mut client| {
        client.get(256, "/slow").await;
        let upload = |stream| {
            let head = h2::frame(h2::HEADERS, h2::END_HEADERS, stream, &upload_head(20_000));
            let half = |flags| h2::frame(h2::DATA, flags, stream, &[b'x'; 10_000]);
            [head, half(0), half(h2::END_STREAM)].concat()
        };
        for _ in 0..30 {
            client.start(10, upload).await;
        }
        assert_eq!(bench.echo.answered.get(), 0);
        bench.world.sleep(Duration::from_secs(31)).await;
        assert_eq!(bench.echo.answered.get(), 256 + 300, "{:?}", client.end.borrow());
    });
}

#[test]
fn paused_watches_neither_block_nor_close_their_connection() {
    let bench = Bench::new(HttpOptions::default());
    run(&bench, 100, async |mut client| {
        let watch = client.get(1_000, "/watch").await.start;
        bench.world.sleep(Duration::from_secs(3_000)).await;
        client.assert_served().await;
        client.send(&h2::frame(WINDOW_UPDATE, 0, 2 * watch + 1, &200_000_u32.to_be_bytes())).await;
        assert_eq!(client.bodies()[&watch].len(), 200_100);
    });
}

#[test]
fn extra_streams_of_all_connections_share_one_memory_budget() {
    let bench = Bench::new(HttpOptions::default());
    bench.memory.set_pool_limit(1 << 20);
    run(&bench, 100, async |mut client| {
        let requests = client.get(400, "/wait").await;
        let rejected = client.bodies().into_values().filter(|body| body == b"too many streams").count();
        assert!((144..272).contains(&rejected), "{rejected}");
        Client::connect(&bench, 100).await.assert_served().await;
        client.cancel(requests.start + 170..requests.end).await;
        client.assert_served().await;
    });
}

#[test]
fn many_connections_do_not_multiply_the_streams_without_a_reservation() {
    let bench = Bench::new(HttpOptions::default());
    bench.memory.set_pool_limit(1 << 20);
    run(&bench, 100, async |mut client| {
        let mut others = Vec::new();
        for _ in 0..10 {
            let mut other = Client::connect(&bench, 100).await;
            other.get(128, "/wait").await;
            others.push(other);
        }
        let rejected: Vec<usize> = others.iter().map(|other| other.bodies().len()).collect();
        assert_eq!((rejected[7], rejected[9]), (0, 128 - 4));
        client.assert_served().await;

        for other in &mut others[..3] {
            other.cancel(0..128).await;
        }
        client.get(100, "/wait").await;
        assert_eq!(client.bodies().len(), 1, "none is rejected");
    });
}

#[test]
fn unread_responses_hold_their_memory_reservation_until_their_streams_end() {
    let bench = Bench::with_memory(HttpOptions::default(), MemoryBudget::new(4 << 20));
    run(&bench, 1, async |mut client| {
        let requests = client.get(1_000, "/medium").await;
        assert!(client.bodies().len() * 60_000 <= 20 << 20, "{}", client.bodies().len());
        assert!(bench.memory.used_bytes(Lane::SmallResponses) > 3 << 20);
        client.cancel(requests).await;
        assert_eq!(bench.memory.used_bytes(Lane::SmallResponses), 0);
    });
}
