//! Tests of HTTP/1.1 connections whose buffers do not fit the pool, so that they replace hyper between requests.

use krita_net::Reservation;

use super::*;

const GET: &str = "GET /e HTTP/1.1\r\nhost: x\r\n\r\n";
const MILLISECOND: Duration = Duration::from_millis(1);

fn with_full_pool() -> (Bench, Reservation) {
    let bench = Bench::new(HttpOptions::default());
    bench.memory.set_pool_limit(1 << 20);
    let full = bench.memory.charge(Lane::Buffers, 1 << 20);
    (bench, full)
}

/// Sends each part once the server has processed the previous one. Returns the statuses of the responses, and whether
/// the server has closed the connection long before its idle timeout.
fn exchange(parts: &[&str]) -> (Vec<u16>, bool) {
    let (bench, _full) = with_full_pool();
    bench.world.block_on(async {
        let (mut near, _) = bench.connect();
        for part in parts {
            near.write_all(part.as_bytes()).await.unwrap();
            bench.world.sleep(MILLISECOND).await;
            bench.echo.senders.borrow_mut().clear();
            bench.world.sleep(MILLISECOND).await;
        }
        let received = text(&read_all(&bench.world, &mut near).await);
        let statuses = received.split("HTTP/1.").skip(1).map(|rest| rest[2..5].parse().unwrap());
        (statuses.collect(), bench.world.passed() < Duration::from_secs(60))
    })
}

#[test]
fn rest_of_an_unread_body_is_not_parsed_as_a_request() {
    for (head, status) in [
        ("POST /unread HTTP/1.1\r\ncontent-length: 50000\r\n\r\n", 200),
        ("POST /unread HTTP/1.1\r\ncontent-length: 50000\r\nexpect: 100-continue\r\n\r\n", 200),
        ("POST /unread HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nffff\r\n", 200),
        ("POST /e HTTP/1.1\r\ncontent-length: 100000\r\n\r\n", 413),
    ] {
        assert_eq!(exchange(&[head, GET]), (vec![status], true), "{head}");
        assert_eq!(exchange(&[&[head, GET].concat(), GET]), (vec![status], true), "{head}");
    }
}

#[test]
fn last_request_of_a_connection_closes_it() {
    for last in [
        "GET /e HTTP/1.1\r\nconnection: close\r\n\r\n",
        "GET /slow HTTP/1.1\r\nconnection: close\r\n\r\n",
        "GET /e HTTP/1.0\r\n\r\n",
        "GET /close HTTP/1.1\r\n\r\n",
        "GET /upgrade HTTP/1.1\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
        // The body of this response fails.
        "GET /stream HTTP/1.1\r\n\r\n",
    ] {
        // hyper yields after 16 pipelined requests.
        for earlier in 0..35 {
            let (statuses, is_closed) = exchange(&[&[&GET.repeat(earlier), last, GET].concat(), GET]);
            assert_eq!((statuses.len(), is_closed), (earlier + 1, true), "{earlier} before {last}");
        }
    }
}

#[test]
fn pipelined_requests_follow_any_complete_body() {
    for first in [
        "POST /unread HTTP/1.1\r\ncontent-length: 2\r\n\r\nab",
        "POST /e HTTP/1.1\r\ncontent-length: 2\r\n\r\nab",
        "POST /e HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n",
    ] {
        assert_eq!(
            exchange(&[&[first, GET].concat().repeat(20), first, GET]),
            (vec![200; 42], false),
            "{first}"
        );
    }
}

#[test]
fn buffers_are_requested_again_only_when_bytes_arrive() {
    let (bench, full) = with_full_pool();
    bench.world.block_on(async {
        let (mut near, _) = bench.connect();
        near.write_all(b"POST /e HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n").await.unwrap();
        bench.world.sleep(MILLISECOND).await;
        drop(full);
        near.write_all(b"5\r\nhello\r\n0\r\n\r\n").await.unwrap();
        read_until(&mut near, b"hello").await;
        bench.world.sleep(Duration::from_secs(30)).await;
        assert_eq!(bench.memory.used_bytes(Lane::Buffers), 0);
        near.write_all(GET.as_bytes()).await.unwrap();
        assert_status(&mut near, 200).await;
        assert_eq!(bench.memory.used_bytes(Lane::Buffers), 48 << 10);
    });
}

#[test]
fn idle_connection_ends_with_its_client_or_its_server() {
    let (bench, _full) = with_full_pool();
    bench.world.block_on(async {
        let mut connections = [bench.connect(), bench.connect()];
        for (near, _) in &mut connections {
            near.write_all(GET.as_bytes()).await.unwrap();
            assert_status(near, 200).await;
        }
        connections[0].0.close().await.unwrap();
        bench.world.sleep(MILLISECOND).await;
        assert!(matches!(*connections[0].1.borrow(), Some(Ok(()))));
        bench.server.close();
        bench.world.sleep(MILLISECOND).await;
        assert!(matches!(*connections[1].1.borrow(), Some(Ok(()))));
    });
}
