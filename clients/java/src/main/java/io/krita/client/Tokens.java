package io.krita.client;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * Caches the token, and follows its rotation. The empty string stands for no token.
 *
 * <p>The source is the application's code, and may hang. So it runs in the background, and each call waits for it only
 * until its own deadline. A token that arrives later serves the next calls.
 */
final class Tokens {
    private static final int NAMES_MAX = 64;

    /** One use of the source, which all calls with a rejected token share. */
    private record Load(CompletableFuture<Void> result, Future<?> task, Deadline end) {}

    private final Supplier<String> source;
    private final long loadMsMax;
    private final Consumer<String> onRotation;
    /** Keeps the source to one thread at a time, even if it ignores an interrupt. No call waits for it directly. */
    private final Lock sourceLock = new ReentrantLock();
    /** The names of recent tokens, oldest first. Guarded by {@code this}, like {@link #latest}. */
    private final Map<String, String> names = new LinkedHashMap<>();
    private Load latest;
    /** Null until the first load has succeeded. */
    private volatile String current;

    /**
     * @param loadMsMax after this time, a call that needs a token interrupts the source, and asks it again
     * @param onRotation receives each token but the first, before the waiting calls continue
     */
    Tokens(Supplier<String> source, long loadMsMax, Consumer<String> onRotation) {
        this.source = source;
        this.loadMsMax = loadMsMax;
        this.onRotation = onRotation;
    }

    /** Loads the first token. An exception of the source is thrown unchanged. */
    void loadFirst(Call call) {
        try {
            awaitSuccessor(call, null);
        } catch (ExecutionException e) {
            throw e.getCause() instanceof RuntimeException cause ? cause : new IllegalStateException(e.getCause());
        }
    }

    String current() {
        return current;
    }

    /** Returns null if no node has reported the name. */
    synchronized String nameOf(String token) {
        return names.get(token);
    }

    synchronized void setName(String token, String name) {
        names.put(token, name);
        if (names.size() > NAMES_MAX) {
            names.remove(names.keySet().iterator().next());
        }
    }

    /**
     * Returns whether an error has rejected a token that now has a successor. A failure of the source counts as an
     * outage, so that watches and workers outlast it.
     */
    boolean replaceAfter(Call call, KritaException error, String rejected) {
        if (error.code() != ErrorCode.UNAUTHENTICATED) {
            return false;
        }
        try {
            awaitSuccessor(call, rejected);
        } catch (ExecutionException e) {
            throw unavailable(e.getCause().toString(), e.getCause());
        }
        return !current.equals(rejected);
    }

    private void awaitSuccessor(Call call, String rejected) throws ExecutionException {
        Load load = loadAfter(rejected);
        try {
            if (load != null) {
                call.await(load.result().copy(), Math.min(call.remainingMs(), load.end().remainingMs()));
            }
        } catch (InterruptedException e) {
            throw Failure.interrupted().toException(e);
        } catch (CancellationException e) {
            throw Failure.closed().toException();
        } catch (TimeoutException e) {
            throw unavailable("its source has not returned in time", e);
        }
    }

    /** Returns the load to wait for, or null if the token already has a successor. */
    private synchronized Load loadAfter(String rejected) {
        if (latest != null) {
            boolean isRunning = !latest.result().isDone() && !latest.end().hasPassed();
            if (isRunning) {
                return latest;
            }
            // Of the requests that fail together, only the first asks the source.
            if (!current.equals(rejected)) {
                return null;
            }
            latest.task().cancel(true);
        }
        CompletableFuture<Void> result = new CompletableFuture<>();
        latest = new Load(result, Background.POOL.submit(() -> load(result)), Deadline.afterMs(loadMsMax));
        return latest;
    }

    private void load(CompletableFuture<Void> result) {
        try {
            String previous = current;
            String token = askSource();
            if (previous != null && !previous.equals(token)) {
                onRotation.accept(token);
            }
            result.complete(null);
        } catch (Exception | Error e) {
            result.completeExceptionally(e);
        }
    }

    private String askSource() throws InterruptedException {
        sourceLock.lockInterruptibly();
        try {
            String token = source.get().strip();
            // The HTTP library's own check would put the secret into its message.
            if (!token.matches("[!-~]*")) {
                throw new IllegalArgumentException("a token must be ASCII text without spaces");
            }
            current = token;
            return token;
        } finally {
            sourceLock.unlock();
        }
    }

    private static NotAppliedException unavailable(String reason, Throwable cause) {
        return Failure.local(ErrorCode.UNAVAILABLE, "cannot load the token: " + reason).toException(cause);
    }
}
