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

    private final Map<String, Gate> nodes = new ConcurrentHashMap<>();

    private record Gate(Semaphore permits, AtomicLong connected) {}

    /** Other requests have reached the node while this one waited, so the node has not failed. */
    static final class BacklogException extends ConnectException {
        private static final long serialVersionUID = 1;

        BacklogException() {
            super("the request waited behind other requests for a connection");
        }
    }

    /** Waits for at most half of {@code limitMs}, because a handshake that starts later may be abandoned. */
    Permit acquire(String node, long limitMs, BodyPublisher body) throws ConnectException, InterruptedException {
        Gate gate = nodes.computeIfAbsent(node, unused -> new Gate(new Semaphore(PERMITS), new AtomicLong()));
        long connectedBefore = gate.connected().get();
        // This comes first, so that a full heap cannot leak a permit.
        Permit permit = new Permit(gate, body);
        if (gate.permits().tryAcquire(limitMs / 2, TimeUnit.MILLISECONDS)) {
            return permit;
        }
        if (gate.connected().get() > connectedBefore) {
            throw new BacklogException();
        }
        throw new ConnectException("earlier connections are still being opened");
    }

    /** Serves as the request's body, because the library asks for the body's length only once it has connected. */
    static final class Permit implements BodyPublisher, AutoCloseable {
        private final AtomicBoolean isReleased = new AtomicBoolean();
        private final Gate gate;
        private final BodyPublisher body;

        private Permit(Gate gate, BodyPublisher body) {
            this.gate = gate;
            this.body = body;
        }

        @Override
        public long contentLength() {
            gate.connected().incrementAndGet();
            close();
            return body.contentLength();
        }

        @Override
        public void subscribe(Flow.Subscriber<? super ByteBuffer> subscriber) {
            body.subscribe(subscriber);
        }

        @Override
        public void close() {
            if (!isReleased.getAndSet(true)) {
                gate.permits().release();
            }
        }
    }
}
