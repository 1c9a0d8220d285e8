package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertThrowsExactly;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.InputStream;
import java.io.InterruptedIOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.net.http.HttpTimeoutException;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Neither a node that stops in the middle of a response nor the HTTP library may block a caller forever. */
@Timeout(60)
class HttpTransportTest {
    private static final long LONG_MS = 600_000;
    private static final String HALF = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";
    private static final String WHOLE = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\nwhole";

    private final List<Thread> otherSelectors = RestartingHttpClient.selectorThreads();
    private final HttpTransport transport = new HttpTransport(Optional.empty());
    private final ServerSocket server;

    HttpTransportTest() throws IOException {
        server = new ServerSocket(0, 1, InetAddress.getLoopbackAddress());
    }

    @AfterEach
    void closeServer() throws IOException {
        server.close();
    }

    @Test
    void stalledBodyTimesOutAndClosesItsConnection() throws Exception {
        // The first request loads the library, which could take up the time limit before it has connected.
        respond(WHOLE);
        transport.send(message(LONG_MS, 0));
        Future<?> closed = respond(HALF);
        assertThrows(HttpTimeoutException.class, () -> transport.send(message(1000, 0)));
        closed.get();
    }

    @Test
    void silentStreamFails() throws Exception {
        Future<?> closed = respond(HALF);
        try (InputStream stream = transport.send(message(LONG_MS, 50)).stream()) {
            assertThrows(HttpTimeoutException.class, stream::readAllBytes);
        }
        closed.get();
    }

    @Test
    void interruptEndsReadOfStream() throws Exception {
        respond(HALF);
        try (InputStream stream = transport.send(message(LONG_MS, LONG_MS)).stream()) {
            assertEquals("half", new String(stream.readNBytes(4), UTF_8));
            Thread.currentThread().interrupt();
            assertThrows(InterruptedIOException.class, stream::read);
            assertTrue(Thread.interrupted());
        }
    }

    @Test
    void clientIsReplacedAfterItsThreadHasDied() throws Exception {
        for (int deaths = 0; deaths < 2; deaths++) {
            List<Thread> own =
                    RestartingHttpClient.selectorThreads().stream().filter(it -> !otherSelectors.contains(it)).toList();
            assertEquals(1, own.size());
            own.get(0).interrupt();
            own.get(0).join();
            respond(WHOLE);
            assertEquals("whole", new String(transport.send(message(LONG_MS, LONG_MS)).stream().readAllBytes(), UTF_8));
        }
    }

    @Test
    void lookupThatHangsTimesOutAndKeepsItsPermit() throws Exception {
        CompletableFuture<String> asked = new CompletableFuture<>();
        Semaphore hang = new Semaphore(0);
        HttpTransport hanging = new HttpTransport(Optional.empty(), host -> {
            asked.complete(host);
            hang.acquireUninterruptibly();
            throw new UnknownHostException(host);
        });
        try {
            for (int i = 0; i < ConnectLimiter.PERMITS; i++) {
                assertThrows(HttpTimeoutException.class, () -> hanging.send(message("localhost", 2, 0)));
            }
            assertThrowsExactly(ConnectException.class, () -> hanging.send(message("localhost", 2, 0)));
            assertEquals("localhost", asked.get());
        } finally {
            hang.release();
        }
    }

    @Test
    void proxyOfTheJvmIsNotAsked() throws Exception {
        ProxySelector original = ProxySelector.getDefault();
        ProxySelector.setDefault(new ProxySelector() {
            @Override
            public List<Proxy> select(URI uri) {
                throw new AssertionError("the proxy was asked for " + uri);
            }

            @Override
            public void connectFailed(URI uri, SocketAddress address, IOException error) {}
        });
        try {
            respond(WHOLE);
            assertEquals(200, new HttpTransport(Optional.empty()).send(message(LONG_MS, 0)).status());
        } finally {
            ProxySelector.setDefault(original);
        }
    }

    /** The result completes when the client has closed the connection. */
    private Future<?> respond(String response) {
        return Background.POOL.submit(() -> {
            try (Socket socket = server.accept()) {
                socket.getInputStream().read();
                socket.getOutputStream().write(response.getBytes(UTF_8));
                return socket.getInputStream().readAllBytes();
            } catch (IOException reset) {
                return null;
            }
        });
    }

    private Transport.Message message(long limitMs, long silenceMs) {
        return message(server.getInetAddress().getHostAddress(), limitMs, silenceMs);
    }

    private Transport.Message message(String host, long limitMs, long silenceMs) {
        String node = Nodes.urlOf(host, "http", server.getLocalPort());
        Call call = new Call(Call.Kind.ORDINARY, limitMs, new RetryBudget(() -> 0), new Lifetime());
        return new Transport.Message(call, node, "GET", "/", Map.of(), Bytes.EMPTY, limitMs, silenceMs);
    }
}
