package io.krita.client;

import java.io.FilterInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.lang.System.Logger.Level;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodySubscriber;
import java.net.http.HttpResponse.BodySubscribers;
import java.net.http.HttpTimeoutException;
import java.nio.ByteBuffer;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;

/**
 * The transport over {@code java.net.http}. That library limits only the time until a response's headers, so this class
 * adds limits for the body.
 */
final class HttpTransport implements Transport {
    private final HttpClient http;
    private final ConnectLimiter connects = new ConnectLimiter();

    /** Without a CA, the JVM's trust store is used. */
    HttpTransport(Optional<Path> ca) {
        // With HTTP/1.1, a timeout closes the connection, whereas HTTP/2 would keep using one that is dead.
        HttpClient.Builder builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
        ca.map(NodeTrust::contextOf).ifPresent(builder::sslContext);
        http = builder.executor(Background.POOL).build();
    }

    @Override
    public Reply send(Message message) throws IOException, InterruptedException {
        Deadline deadline = Deadline.afterMs(message.limitMs());
        Bytes bytes = message.body();
        BodyPublisher body = bytes.isEmpty() ? BodyPublishers.noBody() : BodyPublishers.ofByteArray(bytes.array());
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(message.node() + message.target()));
        message.headers().forEach(request::header);
        try (ConnectLimiter.Permit permit = connects.acquire(message.node(), message.limitMs(), body)) {
            request.method(message.method(), permit).timeout(Duration.ofMillis(Math.max(1, deadline.remainingMs())));
            // Unlike sendAsync, send avoids the common pool, which starts a thread per task on two cores.
            return http.send(request.build(), head -> subscriberFor(message, head, deadline)).body();
        }
    }

    private static BodySubscriber<Reply> subscriberFor(Message message, HttpResponse.ResponseInfo head, Deadline end) {
        if (message.silenceMs() > 0 && head.statusCode() == 200) {
            return BodySubscribers.mapping(BodySubscribers.ofInputStream(), stream -> new Reply(
                    message.node(), 200, head.headers(), new byte[0], new TimedStream(stream, message.silenceMs())));
        }
        return BodySubscribers.mapping(
                new TimedBody(end), bytes -> new Reply(message.node(), head.statusCode(), head.headers(), bytes, null));
    }

    private static final class TimedBody implements BodySubscriber<byte[]> {
        private final BodySubscriber<byte[]> bytes = BodySubscribers.ofByteArray();
        private final CompletableFuture<byte[]> body = bytes.getBody().toCompletableFuture();
        private final Deadline deadline;

        TimedBody(Deadline deadline) {
            this.deadline = deadline;
        }

        @Override
        public void onSubscribe(Flow.Subscription subscription) {
            Future<?> timer = Background.schedule(deadline.remainingMs(), () -> {
                if (body.completeExceptionally(new HttpTimeoutException("the response is incomplete"))) {
                    subscription.cancel();
                }
            });
            body.whenComplete((result, error) -> timer.cancel(false));
            bytes.onSubscribe(subscription);
        }

        @Override
        public void onNext(List<ByteBuffer> buffers) {
            bytes.onNext(buffers);
        }

        @Override
        public void onError(Throwable error) {
            bytes.onError(error);
        }

        @Override
        public void onComplete() {
            bytes.onComplete();
        }

        @Override
        public CompletionStage<byte[]> getBody() {
            return body;
        }
    }

    private static final class TimedStream extends FilterInputStream {
        private final long silenceMs;

        TimedStream(InputStream stream, long silenceMs) {
            super(stream);
            this.silenceMs = silenceMs;
        }

        @Override
        public int read(byte[] buffer, int offset, int length) throws IOException {
            Future<?> timer = Background.schedule(silenceMs, () -> abort(in));
            try {
                return in.read(buffer, offset, length);
            } finally {
                timer.cancel(false);
            }
        }
    }

    /** Makes a blocked read fail. Java 17 ignores an interrupt there. */
    static void abort(InputStream stream) {
        try {
            stream.close();
        } catch (IOException e) {
            Background.LOG.log(Level.DEBUG, "cannot close a stream", e);
        }
    }
}
