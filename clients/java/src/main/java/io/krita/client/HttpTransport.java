package io.krita.client;

import java.io.IOException;
import java.net.ConnectException;
import java.net.InetAddress;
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
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import javax.net.ssl.SSLContext;

/**
 * The transport over {@code java.net.http}. That library's timeout covers neither the lookup of a name nor the body,
 * and depends on a thread that can die. So another thread starts a request, and its caller keeps the time. Only the
 * caller's thread waits for a permit or a response.
 */
final class HttpTransport implements Transport {
    /** Set from the call of {@code sendAsync} until the library submits its first task, which looks up the name. */
    private static final ThreadLocal<Boolean> IS_STARTING = ThreadLocal.withInitial(() -> false);

    private final RestartingHttpClient http;
    private final Addresses addresses;
    private final ConnectLimiter connects = new ConnectLimiter();

    /** Without a CA, the JVM's trust store is used. */
    HttpTransport(Optional<Path> ca) {
        this(ca, InetAddress::getAllByName);
    }

    HttpTransport(Optional<Path> ca, Addresses.Resolver resolver) {
        addresses = new Addresses(resolver);
        // With HTTP/1.1, a timeout closes the connection, whereas HTTP/2 would keep using one that is dead.
        HttpClient.Builder builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
        // The JVM's proxy is meant for the internet.
        builder.proxy(HttpClient.Builder.NO_PROXY);
        SSLContext trust = ca.map(NodeTrust::contextOf).orElseGet(NamedPeers::defaultContext);
        builder.sslContext(NamedPeers.around(trust, addresses));
        http = new RestartingHttpClient(builder.executor(HttpTransport::execute));
    }

    @Override
    public Reply send(Message message) throws IOException, InterruptedException {
        Deadline end = Deadline.afterMs(message.limitMs());
        HttpRequest.Builder request = HttpRequest.newBuilder();
        message.headers().forEach(request::header);
        Bytes bytes = message.body();
        BodyPublisher body = bytes.isEmpty() ? BodyPublishers.noBody() : BodyPublishers.ofByteArray(bytes.array());
        StreamedBody stream = message.silenceMs() > 0 ? new StreamedBody(message.silenceMs()) : null;
        CompletableFuture<Reply> reply = new CompletableFuture<>();
        AtomicReference<Addresses.Target> target = new AtomicReference<>();
        boolean isReturned = false;
        ConnectLimiter.Permit permit = connects.acquire(message, body);
        try (permit) {
            request.method(message.method(), permit).timeout(Duration.ofMillis(message.limitMs()));
            Callable<HttpRequest> addressed = () -> {
                target.set(addresses.targetOf(message.node()));
                return request.uri(URI.create(target.get().url() + message.target())).build();
            };
            permit.runInBackground(() -> start(addressed, handlerFor(message.node(), stream, reply), reply));
            Reply received = message.call().await(reply, end.remainingMs());
            boolean isRenamed = received.isRefusalOrRedirect() && !received.isTooLarge() && target.get().restoreName();
            if (isRenamed && received.isRefusal(Request.isRead(message.method()))) {
                throw new ConnectException("status " + received.status() + " for an address in place of the name");
            }
            isReturned = true;
            return received;
        } catch (TimeoutException | ExecutionException e) {
            // An address that has led to a connection is no worse than the others.
            if (!permit.hasConnected() && target.get() != null) {
                target.get().fail();
            }
            if (e instanceof TimeoutException) {
                throw new HttpTimeoutException("no complete response in time");
            }
            throw e.getCause() instanceof IOException cause ? cause : new IOException(e.getCause());
        } finally {
            if (stream != null && !isReturned) {
                stream.close();
            }
        }
    }

    /** Returns once the name has been looked up. Canceling {@code reply} closes the connection. */
    private void start(Callable<HttpRequest> addressed, BodyHandler<?> handler, CompletableFuture<Reply> reply) {
        try {
            HttpRequest request = addressed.call();
            if (reply.isDone()) {
                return;
            }
            IS_STARTING.set(true);
            CompletableFuture<? extends HttpResponse<?>> exchange = http.get().sendAsync(request, handler);
            exchange.whenComplete((response, error) -> {
                if (error != null) {
                    reply.completeExceptionally(error);
                }
            });
            // Otherwise the library completes its future in the common pool, which on two cores starts a thread.
            reply.handle((received, error) -> error == null ? exchange.complete(null) : exchange.cancel(true));
        } catch (Exception | Error e) {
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
