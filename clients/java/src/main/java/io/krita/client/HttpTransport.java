package io.krita.client;

import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.net.http.HttpResponse.BodySubscribers;
import java.net.http.HttpTimeoutException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;

/**
 * The transport over {@code java.net.http}. That library's timeout covers neither the lookup of a name nor the body,
 * and depends on a thread that can die. So another thread starts a request, and its caller keeps the time. Only the
 * caller's thread waits for a permit or a response.
 */
final class HttpTransport implements Transport {
    /** Set from the call of {@code sendAsync} until the library submits its first task, which looks up the name. */
    private static final ThreadLocal<Boolean> IS_STARTING = ThreadLocal.withInitial(() -> false);

    private final RestartingHttpClient http;
    private final ConnectLimiter connects = new ConnectLimiter();

    /** Without a CA, the JVM's trust store is used. */
    HttpTransport(Optional<Path> ca) {
        // With HTTP/1.1, a timeout closes the connection, whereas HTTP/2 would keep using one that is dead.
        HttpClient.Builder builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
        ca.map(NodeTrust::contextOf).ifPresent(builder::sslContext);
        http = new RestartingHttpClient(builder.executor(HttpTransport::execute));
    }

    @Override
    public Reply send(Message message) throws IOException, InterruptedException {
        Deadline end = Deadline.afterMs(message.limitMs());
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(message.node() + message.target()));
        message.headers().forEach(request::header);
        Bytes bytes = message.body();
        BodyPublisher body = bytes.isEmpty() ? BodyPublishers.noBody() : BodyPublishers.ofByteArray(bytes.array());
        StreamedBody stream = message.silenceMs() > 0 ? new StreamedBody(message.silenceMs()) : null;
        CompletableFuture<Reply> reply = new CompletableFuture<>();
        boolean isReturned = false;
        try (ConnectLimiter.Permit permit = connects.acquire(message, body)) {
            request.method(message.method(), permit).timeout(Duration.ofMillis(message.limitMs()));
            permit.runInBackground(() -> start(request, handlerFor(message.node(), stream, reply), reply));
            Reply received = message.call().await(reply, end.remainingMs());
            isReturned = true;
            return received;
        } catch (TimeoutException e) {
            throw new HttpTimeoutException("no complete response in time");
        } catch (ExecutionException e) {
            throw e.getCause() instanceof IOException cause ? cause : new IOException(e.getCause());
        } finally {
            if (stream != null && !isReturned) {
                stream.close();
            }
        }
    }

    /** Returns once the name has been looked up. Canceling {@code reply} closes the connection. */
    private void start(HttpRequest.Builder request, BodyHandler<?> handler, CompletableFuture<Reply> reply) {
        try {
            IS_STARTING.set(true);
            CompletableFuture<? extends HttpResponse<?>> exchange = http.get().sendAsync(request.build(), handler);
            exchange.whenComplete((response, error) -> {
                if (error != null) {
                    reply.completeExceptionally(error);
                }
            });
            // Otherwise the library completes its future in the common pool, which on two cores starts a thread.
            reply.handle((received, error) -> error == null ? exchange.complete(null) : exchange.cancel(true));
        } catch (RuntimeException | Error e) {
            reply.completeExceptionally(e);
        } finally {
            IS_STARTING.remove();
        }
    }

    /** Runs the lookup on the thread that holds the permit, as the library's blocking {@code send} would. */
    private static void execute(Runnable task) {
        if (IS_STARTING.get()) {
            IS_STARTING.set(false);
            task.run();
        } else {
            Background.POOL.execute(task);
        }
    }

    /** Completes {@code reply} directly, so that an application that blocks the common pool delays only errors. */
    private static BodyHandler<Boolean> handlerFor(String node, StreamedBody body, CompletableFuture<Reply> reply) {
        return head -> body != null && head.statusCode() == 200
                ? BodySubscribers.mapping(body,
                        stream -> reply.complete(new Reply(node, 200, head.headers(), new byte[0], stream)))
                : BodySubscribers.mapping(BodySubscribers.ofByteArray(),
                        bytes -> reply.complete(new Reply(node, head.statusCode(), head.headers(), bytes, null)));
    }
}
