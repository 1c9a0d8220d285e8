package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrowsExactly;

import java.io.IOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The limiter depends on when the JDK asks for a body's length, so these tests use the real transport. */
@Timeout(60)
class ConnectLimiterTest {
    private static final int TLS_HANDSHAKE = 22;

    private final HttpTransport transport = new HttpTransport(Optional.empty());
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

    private int firstByteOfUnansweredRequest(String scheme) throws IOException {
        Background.POOL.submit(() -> transport.send(message(scheme, 600_000)));
        Socket socket = server.accept();
        accepted.add(socket);
        return socket.getInputStream().read();
    }

    private Transport.Message message(String scheme, long limitMs) {
        String node = Nodes.urlOf(server.getInetAddress().getHostAddress(), scheme, server.getLocalPort());
        return new Transport.Message(node, "POST", "/", Map.of(), Bytes.EMPTY, limitMs, 0);
    }
}
