package io.krita.client;

import java.net.ConnectException;
import java.net.http.HttpRequest.BodyPublisher;
import java.nio.ByteBuffer;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Flow;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Limits the connections to each node that are being opened. If a burst started all its TLS handshakes at once, a JVM
 * with little CPU would finish none of them in time, and its retries would repeat that indefinitely.
 *
 * <p>{@code java.net.http} hides its pool, so every request holds a permit until it has a connection. That is brief if
 * the pool has an idle one.
 */
final class ConnectLimiter {
    static final int PERMITS = 4 * Runtime.getRuntime().availableProcessors();

    private static final long CLOSE_POLL_MS = 250;

    private final Map<String, Gate> nodes = new ConcurrentHashMap<>();

    private record Gate(Semaphore permits, AtomicLong connected) {}

    /** The client is too busy to send the request, so the node has not failed. */
    static final class BacklogException extends ConnectException {
        private static final long serialVersionUID = 1;

        BacklogException(String message) {
            super(message);
        }
    }

    /** Waits for at most half of the time limit, because a handshake that starts later may be abandoned. */
    Permit acquire(Transport.Message message, BodyPublisher body) throws ConnectException, InterruptedException {
        Gate gate = nodes.computeIfAbsent(message.node(), unused -> new Gate(new Semaphore(PERMITS), new AtomicLong()));
        long connectedBefore = gate.connected().get();
        // This comes first, so that a full heap cannot leak a permit.
        Permit permit = new Permit(gate, body);
        Deadline end = Deadline.afterMs(message.limitMs() / 2);
        long stepMs = message.call().isWait() ? CLOSE_POLL_MS : Long.MAX_VALUE;
        do {
            if (gate.permits().tryAcquire(Math.min(stepMs, end.remainingMs()), TimeUnit.MILLISECONDS)) {
                return permit;
            }
            message.call().requireNotCanceled();
        } while (!end.hasPassed());
        if (gate.connected().get() > connectedBefore) {
            throw new BacklogException("the request waited behind other requests for a connection");
        }
        throw new ConnectException("earlier connections are still being opened");
    }

    /** Serves as the request's body, because the library asks for the body's length only once it has connected. */
    static final class Permit implements BodyPublisher, AutoCloseable {
        private final AtomicBoolean isReleased = new AtomicBoolean();
        private final AtomicInteger holders = new AtomicInteger(1);
        private final Gate gate;
        private final BodyPublisher body;
        private volatile boolean hasConnected;

        private Permit(Gate gate, BodyPublisher body) {
            this.gate = gate;
            this.body = body;
        }

        /** The task holds the permit even after its caller has left, which bounds the threads in lookups that hang. */
        void runInBackground(Runnable task) throws BacklogException {
            holders.incrementAndGet();
            try {
                Background.POOL.execute(() -> {
                    try {
                        task.run();
                    } finally {
                        close();
                    }
                });
            } catch (OutOfMemoryError e) {
                close();
                throw new BacklogException("cannot start the request: " + e);
            }
        }

        boolean hasConnected() {
            return hasConnected;
        }

        @Override
        public long contentLength() {
            hasConnected = true;
            gate.connected().incrementAndGet();
            release();
            return body.contentLength();
        }

        @Override
        public void subscribe(Flow.Subscriber<? super ByteBuffer> subscriber) {
            body.subscribe(subscriber);
        }

        @Override
        public void close() {
            if (holders.decrementAndGet() == 0) {
                release();
            }
        }

        private void release() {
            if (!isReleased.getAndSet(true)) {
                gate.permits().release();
            }
        }
    }
}
