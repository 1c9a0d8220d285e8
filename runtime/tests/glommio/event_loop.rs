//! Tests that the event loop loses and starves no wake-up, and releases what it should.

use std::cell::Cell;
use std::io::IoSlice;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_runtime::glommio::{NodeOptions, block_on, start};
use krita_runtime::{BLOCK_SIZE, CoreId, IoBackend, Mesh, Runtime, TaskClass, timeout};

use crate::{DURABLE, Directory, filled, local, on_both_backends, options, pattern, run, spin, two_cores};

/// What keeps a core busy during a test of its wake-ups.
#[derive(Clone, Copy, Debug)]
enum Load {
    Idle,
    /// A task that wakes itself, so that the run queues are never empty.
    Yielding(TaskClass),
    Pausing(TaskClass),
}

impl Load {
    fn start(self, runtime: &Runtime) {
        let own = runtime.clone();
        match self {
            Self::Idle => {}
            Self::Yielding(class) => {
                let yielding = std::future::poll_fn(|context| {
                    context.waker().wake_by_ref();
                    std::task::Poll::Pending
                });
                runtime.spawn(class, "load", yielding);
            }
            Self::Pausing(class) => runtime.spawn(class, "load", async move {
                loop {
                    own.pause().await;
                }
            }),
        }
    }
}

fn every_source_of_wake_ups_is_served_when_idle_and_under_load(backend: IoBackend) {
    use TaskClass::{Background, Foreground};
    let directory = Directory::new("wake-ups", backend);
    let busy = [Foreground, Background].map(|class| [Load::Yielding(class), Load::Pausing(class)]);
    for load in busy.into_iter().flatten().chain([Load::Idle]) {
        for class in [Foreground, Background] {
            let path = directory.0.join("data");
            let options = NodeOptions { preempt_after: Duration::from_micros(200), ..options(backend) };
            let test = async |runtime: Runtime| {
                load.start(&runtime);
                let (done, is_done) = oneshot::channel();
                let own = runtime.clone();
                runtime.spawn(class, "test", async move {
                    wait_for_every_source(&own, &path).await;
                    done.send(()).unwrap();
                });
                timeout(&runtime, Duration::from_secs(60), is_done).await
            };
            assert_eq!(block_on(options, test).unwrap(), Ok(Ok(())), "{class:?} task, {load:?}");
        }
    }
}

async fn wait_for_every_source(runtime: &Runtime, path: &Path) {
    runtime.sleep(Duration::from_millis(1)).await;
    runtime.pause().await;
    // The helper thread.
    runtime.available_bytes(path.parent().unwrap()).await.unwrap();
    let file = runtime.open(path, DURABLE).await.unwrap();
    file.write_at(filled(&file, BLOCK_SIZE, 1), 0).await.unwrap();
    assert_eq!(file.read_at(0, 1).await.unwrap(), [1].as_slice());
    let listener = runtime.listen(local(0)).await.unwrap();
    let address = listener.local_address().to_string();
    let connect = runtime.connect(&address, Duration::from_secs(60));
    let (server, client) = futures_util::future::join(listener.accept(), connect).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    let (read, written) = futures_util::future::join(server.read(&mut [0; 8]), client.write(b"x")).await;
    assert_eq!((read.unwrap(), written.unwrap()), (1, 1));
}

/// The watchdog's next beat would repair a lost wake-up, so the test counts beats.
fn wake_ups_between_cores_do_not_depend_on_the_watchdog(backend: IoBackend) {
    const ROUND_TRIPS: u64 = 2000;
    let main = |runtime: Runtime, mesh: Mesh<u64>| async move {
        let other = CoreId(1 - runtime.core().0);
        for number in 0..ROUND_TRIPS {
            // Vary the point at which the message meets the other core on its way into the wait.
            spin(&runtime, Duration::from_nanos(runtime.random_u64() % 20_000));
            mesh.send(other, number).unwrap();
            assert_eq!(mesh.receive().await, number);
            let beats = runtime.core_statistics().beats;
            assert!(beats < 100 + number / 10, "{beats} beats for {number} messages");
        }
    };
    start(two_cores(backend), main).unwrap().join().unwrap();
}

fn sleeps_do_not_depend_on_the_watchdog(backend: IoBackend) {
    run(backend, async |runtime| {
        for number in 0..300 {
            let (duration, began) = (Duration::from_micros(number), runtime.now());
            runtime.sleep(duration).await;
            assert!(runtime.now().since(began) >= duration);
        }
        let beats = runtime.core_statistics().beats;
        assert!(beats < 150, "{beats} beats");
    });
}

fn core_continues_after_a_task_wakes_itself_and_ends(backend: IoBackend) {
    run(backend, async |runtime| {
        let last_poll = std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            std::task::Poll::Ready(())
        });
        runtime.sleep(Duration::from_millis(1)).await;
        runtime.spawn(TaskClass::Background, "ending", last_poll);
        runtime.sleep(Duration::from_millis(1)).await;
    });
}

fn ready_tasks_run_once_more_after_main_returns(backend: IoBackend) {
    let has_run = Rc::new(Cell::new(false));
    let flag = Rc::clone(&has_run);
    run(backend, async |runtime| runtime.spawn(TaskClass::Foreground, "last", async move { flag.set(true) }));
    assert!(has_run.get());
}

fn more_operations_than_the_ring_holds_all_complete(backend: IoBackend) {
    let directory = Directory::new("overflow", backend);
    let test = async |runtime: Runtime| {
        let file = runtime.open(&directory.0.join("data"), DURABLE).await.unwrap();
        file.write_at(filled(&file, BLOCK_SIZE, 0), 0).await.unwrap();
        let reads = futures_util::future::join_all((0..500).map(|position| file.read_at(position, 1)));
        for (position, read) in reads.await.into_iter().enumerate() {
            assert_eq!(read.unwrap(), [pattern(0, position)].as_slice());
        }
    };
    block_on(NodeOptions { ring_depth: 4, ..options(backend) }, test).unwrap();
}

fn dropping_a_stream_that_waits_to_read_closes_the_connection(backend: IoBackend) {
    run(backend, async |runtime| {
        let listener = runtime.listen(local(0)).await.unwrap();
        let address = listener.local_address().to_string();
        let mut client = runtime.connect(&address, Duration::from_secs(60)).await.unwrap();
        let mut server = listener.accept().await.unwrap();
        assert!(timeout(&runtime, Duration::from_millis(1), server.read(&mut [0; 8])).await.is_err());
        drop(server);
        assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);
    });
}

fn waiting_is_not_counted_as_busy_and_polls_no_tasks(backend: IoBackend) {
    run(backend, async |runtime| {
        runtime.pause().await;
        let (before, began) = (runtime.core_statistics(), runtime.now());
        runtime.sleep(Duration::from_millis(300)).await;
        let (after, took) = (runtime.core_statistics(), runtime.now().since(began));
        assert!(after.busy - before.busy < took, "{before:?}, {after:?}");
        // Besides the sleep, only the watchdog wakes the core.
        assert!(u128::from(after.task_polls - before.task_polls) < 10 + took.as_millis() / 20, "{after:?}");
    });
}

fn end_of_stream_that_arrives_with_the_last_bytes_is_read(backend: IoBackend) {
    run(backend, async |runtime| {
        let listener = runtime.listen(local(0)).await.unwrap();
        let address = listener.local_address().to_string();
        let mut client = runtime.connect(&address, Duration::from_secs(60)).await.unwrap();
        let (mut server, mut received) = (listener.accept().await.unwrap(), Vec::new());
        let send = async move { client.write_all(b"last").await.unwrap() };
        futures_util::future::join(server.read_to_end(&mut received), send).await.0.unwrap();
        assert_eq!(received, b"last");
    });
}

fn stream_waits_in_both_directions_and_again_after_a_handoff(backend: IoBackend) {
    // More than the sockets' buffers hold.
    const BYTES: usize = 32 << 20;
    run(backend, async |runtime| {
        let listener = runtime.listen(local(0)).await.unwrap();
        let address = listener.local_address().to_string();
        let mut client = runtime.connect(&address, Duration::from_secs(60)).await.unwrap();
        let mut server = listener.accept().await.unwrap();
        runtime.spawn(TaskClass::Foreground, "server", async move {
            while server.read_exact(&mut vec![0; BYTES]).await.is_ok() {
                server.write_all(b"x").await.unwrap();
            }
        });
        for _ in 0..2 {
            let (mut reading, mut writing) = client.split();
            futures_util::future::try_join(reading.read_exact(&mut [0]), writing.write_all(&vec![0; BYTES]))
                .await
                .unwrap();
            client = runtime.attach(reading.reunite(writing).unwrap().detach()).unwrap();
        }
    });
}

fn vectored_write_continues_after_the_socket_was_full(backend: IoBackend) {
    const BUFFER_BYTES: usize = 4_001;
    run(backend, async |runtime| {
        let listener = runtime.listen(local(0)).await.unwrap();
        let address = listener.local_address().to_string();
        let mut client = runtime.connect(&address, Duration::from_secs(60)).await.unwrap();
        let mut server = listener.accept().await.unwrap();
        // More bytes than the sockets hold, in more buffers than one system call accepts.
        let sent: Vec<u8> = (0..251).cycle().take(16 << 20).collect();
        let mut received = vec![0; sent.len()];
        let (done, is_done) = oneshot::channel();
        let bytes = sent.clone();
        // The writer has its own task, so that the reader's wake-ups cannot replace a lost one.
        runtime.spawn(TaskClass::Foreground, "writer", async move {
            let mut buffers: Vec<_> = bytes.chunks(BUFFER_BYTES).map(IoSlice::new).collect();
            let mut unsent = &mut buffers[..];
            let mut written_max = 0;
            while !unsent.is_empty() {
                let written = client.write_vectored(unsent).await.unwrap();
                assert_ne!(written, 0);
                IoSlice::advance_slices(&mut unsent, written);
                written_max = written.max(written_max);
            }
            done.send(written_max).unwrap();
        });
        timeout(&runtime, Duration::from_secs(60), server.read_exact(&mut received)).await.unwrap().unwrap();
        assert!(received == sent);
        assert!(is_done.await.unwrap() > BUFFER_BYTES);
    });
}

fn failed_write_is_reported_and_a_dropped_file_is_closed(backend: IoBackend) {
    let directory = Directory::new("closed", backend);
    let path = directory.0.join("data");
    std::fs::write(&path, "").unwrap();
    let is_open = || {
        let mut descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        descriptors.any(|entry| entry.path().read_link().is_ok_and(|target| target == path))
    };
    run(backend, async |runtime| {
        let read_only = runtime.open(&path, Default::default()).await.unwrap();
        read_only.write_at(filled(&read_only, BLOCK_SIZE, 0), 0).await.unwrap_err();
        assert!(is_open());
        drop(read_only);
        while is_open() {
            runtime.sleep(Duration::from_millis(1)).await;
        }
    });
}

on_both_backends! {
    every_source_of_wake_ups_is_served_when_idle_and_under_load,
    wake_ups_between_cores_do_not_depend_on_the_watchdog,
    sleeps_do_not_depend_on_the_watchdog,
    core_continues_after_a_task_wakes_itself_and_ends,
    ready_tasks_run_once_more_after_main_returns,
    more_operations_than_the_ring_holds_all_complete,
    dropping_a_stream_that_waits_to_read_closes_the_connection,
    waiting_is_not_counted_as_busy_and_polls_no_tasks,
    end_of_stream_that_arrives_with_the_last_bytes_is_read,
    stream_waits_in_both_directions_and_again_after_a_handoff,
    vectored_write_continues_after_the_socket_was_full,
    failed_write_is_reported_and_a_dropped_file_is_closed,
}
