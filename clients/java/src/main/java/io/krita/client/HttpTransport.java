package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodySubscriber;
import java.net.http.HttpResponse.BodySubscribers;
import java.net.http.HttpTimeoutException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;

/**
 * The transport over {@code java.net.http}. That library's timeout covers neither the lookup of a name nor the body,
 * and depends on a thread that can die. So a request runs on another thread, and its caller keeps the time.
 */
final class HttpTransport implements Transport {
    private final RestartingHttpClient http;
    private final ConnectLimiter connects = new ConnectLimiter();

    /** Without a CA, the JVM's trust store is used. */
    HttpTransport(Optional<Path> ca) {
        // With HTTP/1.1, a timeout closes the connection, whereas HTTP/2 would keep using one that is dead.
        HttpClient.Builder builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
        ca.map(NodeTrust::contextOf).ifPresent(builder::sslContext);
        http = new RestartingHttpClient(builder.executor(Background.POOL));
    }

    @Override
    public Reply send(Message message) throws IOException, InterruptedException {
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(message.node() + message.target()));
        message.headers().forEach(request::header);
        StreamedBody stream = message.silenceMs() > 0 ? new StreamedBody(message.silenceMs()) : null;
        // The library's sendAsync would depend on the common pool, which the application can block.
        Future<Reply> reply = Background.POOL.submit(() -> exchange(message, request, stream));
        boolean isReturned = false;
        try {
            Reply received = reply.get(message.limitMs(), MILLISECONDS);
            isReturned = true;
            return received;
        } catch (ExecutionException | TimeoutException e) {
            throw failureOf(e);
        } finally {
            // The library closes the connection of a request whose thread is interrupted.
            reply.cancel(true);
            if (stream != null && !isReturned) {
                stream.close();
            }
        }
    }

    /** Converts the failure of a wait for a request that runs on another thread. */
    static IOException failureOf(Exception wait) {
        if (wait instanceof TimeoutException) {
            return new HttpTimeoutException("no complete response in time");
        }
        return wait.getCause() instanceof IOException cause ? cause : new IOException(wait.getCause());
    }

    private Reply exchange(Message message, HttpRequest.Builder request, StreamedBody stream)
            throws IOException, InterruptedException {
        Bytes bytes = message.body();
        BodyPublisher body = bytes.isEmpty() ? BodyPublishers.noBody() : BodyPublishers.ofByteArray(bytes.array());
        // A lookup that hangs keeps its permit, which bounds the threads that such lookups occupy.
        try (ConnectLimiter.Permit permit = connects.acquire(message.node(), message.limitMs(), body)) {
            request.method(message.method(), permit).timeout(Duration.ofMillis(message.limitMs()));
            return http.get().send(request.build(), head -> subscriberFor(message.node(), head, stream)).body();
        }
    }

    private static BodySubscriber<Reply> subscriberFor(String node, HttpResponse.ResponseInfo head, StreamedBody body) {
        if (body != null && head.statusCode() == 200) {
            return BodySubscribers.mapping(body, stream -> new Reply(node, 200, head.headers(), new byte[0], stream));
        }
        return BodySubscribers.mapping(BodySubscribers.ofByteArray(),
                bytes -> new Reply(node, head.statusCode(), head.headers(), bytes, null));
    }
}
