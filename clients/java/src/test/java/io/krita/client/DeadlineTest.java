package io.krita.client;

import static io.krita.client.FakeCluster.LOST;
import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.error;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A call ends at its deadline or at an interrupt, whatever it waits for. */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class DeadlineTest {
    private static final Duration SHORT = Duration.ofMillis(50);
    private static final Duration HOUR = Duration.ofHours(1);
    private static final Transport REJECTED = error(401, "UNAUTHENTICATED");

    private final AtomicInteger loads = new AtomicInteger();
    private final CompletableFuture<Void> isHanging = new CompletableFuture<>();
    /** Waiting for it ignores interrupts, as reading from a socket does. */
    private final CompletableFuture<String> secondToken = new CompletableFuture<>();
    private final Supplier<String> source = () -> {
        if (loads.incrementAndGet() == 1) {
            return "t.1";
        }
        isHanging.complete(null);
        return secondToken.join();
    };
    private final Krita.Builder builder = Krita.builder().tokenSource(source).timeout(HOUR);

    @AfterEach
    void endTheSource() {
        secondToken.complete("t.2");
    }

    @Test
    void callsEndWhileTheTokenSourceHangsAndLaterOnesUseItsToken() throws Exception {
        FakeCluster cluster = new FakeCluster(REJECTED, REJECTED, REJECTED, WRITTEN);
        Krita db = cluster.connect(builder);
        Future<Long> patient = Background.POOL.submit(() -> db.put("k", "v"));
        isHanging.join();
        // On a busy machine, a call can time out before it is sent.
        while (cluster.headers("Authorization").size() < 2) {
            assertThrows(UnavailableException.class, () -> db.withTimeout(SHORT).get("k"));
        }
        while (cluster.headers("Authorization").size() < 3) {
            assertThrows(UnavailableException.class, () -> db.withTimeout(SHORT).put("k", "v"));
        }
        secondToken.complete("t.2");
        assertEquals(7, patient.get());
        assertEquals("Bearer t.2", cluster.headers("Authorization").get(3));
        assertEquals(2, loads.get());
    }

    @Test
    void interruptEndsTheWaitForTokenAndLeavesWriteResolvable() {
        Krita db = new FakeCluster(LOST, REJECTED, REJECTED, WRITTEN).connect(builder);
        isHanging.thenRunAsync(Thread.currentThread()::interrupt, Background.POOL);
        OutcomeUnknownException unknown = assertThrows(OutcomeUnknownException.class, () -> db.put("k", "v"));
        assertTrue(Thread.interrupted());
        secondToken.complete("t.2");
        assertTrue(db.resolve(unknown));
    }

    @Test
    void closeEndsTheWaitForToken() {
        Krita db = new FakeCluster(REJECTED).connect(builder);
        Future<Entry> waiter = Background.POOL.submit(() -> db.waitFor("k"));
        isHanging.join();
        db.close();
        Throwable error = assertThrows(ExecutionException.class, waiter::get).getCause();
        assertEquals(ErrorCode.CLIENT_CLOSED, assertInstanceOf(UnavailableException.class, error).code());
    }

    @Test
    void connectEndsWhileTheTokenSourceHangs() {
        builder.tokenSource(secondToken::join).timeout(SHORT);
        assertThrows(UnavailableException.class, () -> new FakeCluster().connect(builder));
    }

    @Test
    void connectThrowsTheExceptionOfTheTokenSource() {
        RuntimeException error = new IllegalArgumentException();
        builder.tokenSource(() -> {
            throw error;
        });
        assertSame(error, assertThrows(RuntimeException.class, () -> new FakeCluster().connect(builder)));
    }

    @Test
    void stuckTokenSourceIsInterruptedAndAskedAgain() {
        Supplier<String> stuckOnce = () -> {
            try {
                new Semaphore(loads.incrementAndGet() == 2 ? 0 : 1).acquire();
                return "t." + loads.get();
            } catch (InterruptedException e) {
                throw new IllegalStateException(e);
            }
        };
        Tokens tokens = new Tokens(stuckOnce, 1000, token -> {});
        Call call = new Call(Call.Kind.ORDINARY, HOUR.toMillis(), new RetryBudget(() -> 0), new Lifetime());
        tokens.loadFirst(call);
        KritaException rejection = Failure.local(ErrorCode.UNAUTHENTICATED, "").toException();
        assertTrue(call.retry(() -> tokens.replaceAfter(call, rejection, "t.1")));
        assertEquals("t.3", tokens.current());
    }

    @Test
    void requestsThatSucceedDoNotProlongCall() {
        Krita db = builder.nodes("a:1").connect(builder.settings(), message -> message.target().startsWith("/v1/kv")
                ? reply(200, "v", "ETag", "3").send(message) : new FakeCluster().send(message));
        KritaException error = assertThrows(UnavailableException.class, () -> db.withTimeout(SHORT).transact(t -> {
            while (true) {
                t.getUnvalidated("k");
            }
        }));
        assertEquals(ErrorCode.DEADLINE_EXCEEDED, error.code());
    }

    @Test
    void interruptedReceiveDoesNotWaitOutItsWithdrawal() {
        Transport hanging = message -> {
            secondToken.join();
            return WRITTEN.send(message);
        };
        Krita db = new FakeCluster(message -> {
            throw new InterruptedException();
        }, hanging).connect();
        assertThrows(InterruptedException.class, () -> db.queue("q").receive(HOUR));
    }

    @Test
    void scheduledTaskOutlastsFullHeap() {
        CompletableFuture<Integer> done = new CompletableFuture<>();
        Background.schedule(0, () -> {
            if (loads.incrementAndGet() == 1) {
                throw new OutOfMemoryError();
            }
            done.complete(loads.get());
        });
        assertEquals(2, done.join());
    }
}
