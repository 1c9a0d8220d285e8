//! The leader serves clients with group commit: it replicates one batch at a time, while new puts form the next.

use std::cell::{Cell, RefCell};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;
use std::{future, mem};

use bytes::Bytes;
use futures_util::{AsyncReadExt, AsyncWriteExt, future::join};
use krita_runtime::glommio::{GlommioRuntime, GlommioStream};
use krita_runtime::{Clock, FixedHashMap, Listener, Network, Notify, Spawn, TaskClass};

use crate::follower::{DONE, HEADER};
use crate::log::Log;
use crate::resp;

/// How many times the leader tries to connect to a follower. All attempts together take about a minute.
const CONNECT_ATTEMPTS: u32 = 600;
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// The longest command that a client may send.
const RECEIVED_MAX: usize = 1 << 20;

#[derive(Default)]
struct Leader {
    values: RefCell<FixedHashMap<Bytes, Bytes>>,
    next_batch: RefCell<Batch>,
    has_work: Notify,
    /// `begun` counts the batches that were started, and `durable` those that are durable on two nodes.
    begun: Cell<u64>,
    durable: Cell<u64>,
    waiting: RefCell<Vec<Waker>>,
    /// The number of batches that the faster follower has acknowledged.
    acknowledged: Cell<u64>,
    has_acknowledged: Notify,
}

#[derive(Default)]
struct Batch {
    /// The encoded puts, preceded by their length.
    bytes: Vec<u8>,
    puts: Vec<(Bytes, Bytes)>,
}

/// Runs the leader until a write to its log fails.
pub async fn run(runtime: GlommioRuntime, address: SocketAddr, log: Log, ports: &[u16]) -> io::Result<()> {
    let leader = Rc::new(Leader::default());
    let mut followers = Vec::new();
    for port in ports {
        let (read, write) = connect(&runtime, *port).await?.split();
        followers.push(write);
        runtime.spawn(TaskClass::Foreground, "follower", count_batches(Rc::clone(&leader), read));
    }
    let listener = runtime.listen(address).await?;
    let accepting = {
        let (runtime, leader) = (runtime.clone(), Rc::clone(&leader));
        async move {
            while let Ok(stream) = listener.accept().await {
                let leader = Rc::clone(&leader);
                runtime.spawn(TaskClass::Foreground, "client", async move {
                    // An error only means that the client has disconnected.
                    let _ended = serve(&leader, stream).await;
                });
            }
        }
    };
    runtime.spawn(TaskClass::Foreground, "accept", accepting);
    replicate(&leader, log, followers).await
}

async fn connect(runtime: &GlommioRuntime, port: u16) -> io::Result<GlommioStream> {
    let address = format!("127.0.0.1:{port}");
    for _ in 1..CONNECT_ATTEMPTS {
        if let Ok(stream) = runtime.connect(&address, CONNECT_INTERVAL).await {
            return Ok(stream);
        }
        runtime.sleep(CONNECT_INTERVAL).await;
    }
    runtime.connect(&address, CONNECT_INTERVAL).await
}

async fn count_batches(leader: Rc<Leader>, mut replies: impl futures_util::AsyncRead + Unpin) {
    let (mut done, mut buffer) = (0, [0; 64]);
    while let Ok(count @ 1..) = replies.read(&mut buffer).await {
        done += buffer[..count].iter().filter(|byte| **byte == DONE).count() as u64;
        if done > leader.acknowledged.get() {
            leader.acknowledged.set(done);
            leader.has_acknowledged.notify();
        }
    }
}

async fn replicate(
    leader: &Leader,
    mut log: Log,
    mut followers: Vec<impl futures_util::AsyncWrite + Unpin>,
) -> io::Result<()> {
    loop {
        while leader.next_batch.borrow().puts.is_empty() {
            leader.has_work.notified().await;
        }
        let mut batch = leader.next_batch.take();
        let length = (batch.bytes.len() - HEADER) as u32;
        batch.bytes[..HEADER].copy_from_slice(&length.to_le_bytes());
        let number = leader.begun.get() + 1;
        leader.begun.set(number);
        let sending = async {
            for follower in &mut followers {
                follower.write_all(&batch.bytes).await?;
            }
            io::Result::Ok(())
        };
        let (sent, written) = join(sending, log.write(&batch.bytes[HEADER..])).await;
        sent.and(written)?;
        while leader.acknowledged.get() < number {
            leader.has_acknowledged.notified().await;
        }
        leader.values.borrow_mut().extend(batch.puts);
        leader.durable.set(number);
        let waiting = mem::take(&mut *leader.waiting.borrow_mut());
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// Serves one client's commands in order.
async fn serve(leader: &Leader, mut stream: GlommioStream) -> io::Result<()> {
    let mut received = vec![0; RECEIVED_MAX];
    let (mut filled, mut replies) = (0, Vec::new());
    loop {
        match stream.read(&mut received[filled..]).await? {
            0 => return Ok(()),
            count => filled += count,
        }
        let mut taken = 0;
        let mut awaited = 0;
        while let Some((mut parts, length)) = resp::next(&received[taken..filled]) {
            match parts.next() {
                Some(b"SET" | b"MSET") => {
                    while let (Some(key), Some(value)) = (parts.next(), parts.next()) {
                        awaited = leader.put(key, value);
                    }
                    replies.extend_from_slice(b"+OK\r\n");
                }
                Some(b"GET") => leader.get(parts.next().unwrap_or_default(), &mut replies)?,
                // Accept any other command, such as those that a client sends on connecting.
                _ => replies.extend_from_slice(b"+OK\r\n"),
            }
            taken += length;
        }
        received.copy_within(taken..filled, 0);
        filled -= taken;
        leader.durable(awaited).await;
        stream.write_all(&replies).await?;
        replies.clear();
    }
}

impl Leader {
    /// Adds a put to the next batch, and returns that batch's number.
    fn put(&self, key: &[u8], value: &[u8]) -> u64 {
        let mut batch = self.next_batch.borrow_mut();
        if batch.bytes.is_empty() {
            batch.bytes.extend_from_slice(&[0; HEADER]);
            self.has_work.notify();
        }
        for part in [key, value] {
            batch.bytes.extend_from_slice(&(part.len() as u32).to_le_bytes());
            batch.bytes.extend_from_slice(part);
        }
        batch.puts.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        self.begun.get() + 1
    }

    fn get(&self, key: &[u8], replies: &mut Vec<u8>) -> io::Result<()> {
        match self.values.borrow().get(key) {
            Some(value) => {
                write!(replies, "${}\r\n", value.len())?;
                replies.extend_from_slice(value);
                replies.extend_from_slice(b"\r\n");
            }
            None => replies.extend_from_slice(b"$-1\r\n"),
        }
        Ok(())
    }

    /// Completes once batch `number` is on two disks.
    async fn durable(&self, number: u64) {
        future::poll_fn(|context| {
            if self.durable.get() >= number {
                return Poll::Ready(());
            }
            self.waiting.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}
