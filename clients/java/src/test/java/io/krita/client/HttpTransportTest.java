package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.http.HttpTimeoutException;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A node that stops in the middle of a response must not block its caller forever. */
@Timeout(60)
class HttpTransportTest {
    @Test
    void stalledBodyTimesOut() {
        assertThrows(HttpTimeoutException.class, () -> readFromStalledServer(1000, 0));
    }

    @Test
    void silentStreamFails() {
        assertThrows(IOException.class, () -> readFromStalledServer(600_000, 50));
    }

    private static void readFromStalledServer(long limitMs, long silenceMs) throws IOException, InterruptedException {
        try (ServerSocket server = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            Background.POOL.submit(() -> {
                try (Socket socket = server.accept()) {
                    socket.getInputStream().read();
                    socket.getOutputStream().write("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf".getBytes(UTF_8));
                    return socket.getInputStream().readAllBytes();
                }
            });
            String node = Nodes.urlOf(server.getInetAddress().getHostAddress(), "http", server.getLocalPort());
            var message = new Transport.Message(node, "GET", "/", Map.of(), Bytes.EMPTY, limitMs, silenceMs);
            new HttpTransport(Optional.empty()).send(message).stream().readAllBytes();
        }
    }
}
