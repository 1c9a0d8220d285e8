package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertThrowsExactly;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ThreadPoolExecutor;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The limiter depends on when the JDK asks for a body's length, so these tests use the real transport. */
@Timeout(60)
class ConnectLimiterTest {
    private static final int TLS_HANDSHAKE = 22;
    private static final int REQUESTS = 64;

    private final HttpTransport transport = new HttpTransport(Optional.empty());
    private final Lifetime lifetime = new Lifetime();
    private final List<Socket> accepted = new ArrayList<>();
    private final ServerSocket server;

    ConnectLimiterTest() throws IOException {
        server = new ServerSocket(0, 0, InetAddress.getLoopbackAddress());
        server.setSoTimeout(50_000);
    }

    @AfterEach
    void closeSockets() throws IOException {
        server.close();
        for (Socket socket : accepted) {
            socket.close();
        }
    }

    @Test
    void handshakeHoldsItsPermitUntilItFails() throws IOException {
        for (int i = 0; i < ConnectLimiter.PERMITS; i++) {
            assertEquals(TLS_HANDSHAKE, firstByteOfUnansweredRequest("https"));
        }
        assertThrowsExactly(ConnectException.class, () -> transport.send(message("https", 100)));
        accepted.get(0).close();
        assertEquals(TLS_HANDSHAKE, firstByteOfUnansweredRequest("https"));
    }

    @Test
    void longPollsHoldNoPermits() throws IOException {
        for (int i = 0; i <= ConnectLimiter.PERMITS; i++) {
            assertEquals('P', firstByteOfUnansweredRequest("http"));
        }
    }

    @Test
    void closeEndsTheWaitForPermit() throws IOException {
        for (int i = 0; i < ConnectLimiter.PERMITS; i++) {
            firstByteOfUnansweredRequest("https");
        }
        lifetime.close();
        Transport.Message wait = message(Call.Kind.WAIT, "https", 600_000);
        assertEquals(ErrorCode.CLIENT_CLOSED, assertThrows(KritaException.class, () -> transport.send(wait)).code());
    }

    /** A thread per request would exhaust the JVM's threads when many virtual threads call a node that hangs. */
    @Test
    void requestsInFlightOccupyNoThreads() throws Exception {
        List<FutureTask<Reply>> replies = new ArrayList<>();
        long busyBefore = busyThreads();
        for (int i = 0; i < REQUESTS; i++) {
            FutureTask<Reply> reply = new FutureTask<>(() -> transport.send(message(Call.Kind.WAIT, "http", 600_000)));
            replies.add(reply);
            new Thread(reply).start();
            accepted.add(server.accept());
            assertEquals('P', accepted.get(i).getInputStream().read());
        }
        // The threads that have started the last requests may still be running.
        long added = busyThreads() - busyBefore;
        assertTrue(added < REQUESTS / 4, added + " threads serve " + REQUESTS + " requests");
        lifetime.close();
        for (int i = 0; i < REQUESTS; i++) {
            Throwable error = assertThrows(ExecutionException.class, replies.get(i)::get).getCause();
            assertInstanceOf(CancellationException.class, error);
            // This returns when the client has closed the connection.
            accepted.get(i).getInputStream().readAllBytes();
        }
    }

    private static long busyThreads() {
        return ((ThreadPoolExecutor) Background.POOL).getActiveCount();
    }

    private int firstByteOfUnansweredRequest(String scheme) throws IOException {
        Background.POOL.submit(() -> transport.send(message(scheme, 600_000)));
        Socket socket = server.accept();
        accepted.add(socket);
        return socket.getInputStream().read();
    }

    private Transport.Message message(String scheme, long limitMs) {
        return message(Call.Kind.ORDINARY, scheme, limitMs);
    }

    private Transport.Message message(Call.Kind kind, String scheme, long limitMs) {
        String node = Nodes.urlOf(server.getInetAddress().getHostAddress(), scheme, server.getLocalPort());
        Call call = new Call(kind, limitMs, new RetryBudget(() -> 0), lifetime);
        return new Transport.Message(call, node, "POST", "/", Map.of(), Bytes.EMPTY, limitMs, 0);
    }
}
