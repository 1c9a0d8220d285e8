package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.http.HttpTimeoutException;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;
import javax.net.ssl.SSLHandshakeException;

/** Sends requests to the cluster: discovery, failover, credentials and the version floor. */
final class Cluster {
    private static final String FLOOR_HEADER = "Krita-Version-Floor";
    private static final long DISCOVERY_INTERVAL_MS = 60_000;
    private static final Duration RELEASE_TIMEOUT = Duration.ofSeconds(5);
    private static final long IDENTIFY_MS_MAX = 2000;
    /** A token source gets this long, or the client's timeout if that is longer. */
    private static final long TOKEN_LOAD_MS_MIN = 30_000;
    /** Even the shortest wait gets this long to reach the cluster. */
    private static final long WAIT_MS_MIN = 2000;
    private static final long WAIT_EXCESS_MS = 500;

    private final Transport transport;
    private final Nodes nodes;
    private final Tokens tokens;
    private final boolean discovers;
    private final Lifetime lifetime = new Lifetime();
    private final RetryBudget budget = new RetryBudget(System::nanoTime);
    /** The highest version seen. Writes commit above it, so watches and restores order them after those reads. */
    private final AtomicLong floor = new AtomicLong();
    private final LogClock clock = new LogClock();
    /** Null until a node has responded. */
    private final AtomicReference<Deadline> nextDiscovery = new AtomicReference<>();
    private volatile String name;

    static {
        // A class whose initialization meets a full heap stays unusable, and that is when the first failure may occur.
        Failure.closed().toException();
    }

    Cluster(Profile settings, Transport transport, boolean discovers, Duration timeout) {
        this.transport = transport;
        this.discovers = discovers;
        nodes = new Nodes(settings.urls());
        tokens = new Tokens(Objects.requireNonNullElse(settings.token(), () -> ""),
                Math.max(TOKEN_LOAD_MS_MIN, Deadline.millis(timeout)), token -> identify(token, IDENTIFY_MS_MAX));
        name = settings.clusterName();
    }

    void connect(Call call) {
        tokens.loadFirst(call);
        discover(call);
    }

    Lifetime lifetime() {
        return lifetime;
    }

    Call call(Duration timeout) {
        lifetime.requireOpen();
        return new Call(Call.Kind.ORDINARY, Deadline.millis(timeout), budget, lifetime);
    }

    /** Starts a call that finishes earlier work, even if the client is closed. */
    Call urgentCall(Duration timeout) {
        return new Call(Call.Kind.URGENT, Deadline.millis(timeout), budget, lifetime);
    }

    Call waitCall(Deadline end) {
        return new Call(Call.Kind.WAIT, Math.max(WAIT_MS_MIN, end.remainingMs() + WAIT_EXCESS_MS), budget, lifetime);
    }

    /** Sends a request that releases something which also expires. */
    CompletableFuture<Void> release(Request request) {
        return lifetime.cleanUp(() -> fetch(urgentCall(RELEASE_TIMEOUT), request));
    }

    private void discover(Call call) {
        JsonNode cluster = fetch(call, new Request("GET", "cluster").untimed());
        // Later requests name the cluster, because an address may pass to another one.
        name = Json.text(cluster, "cluster_name").orElseThrow(
                () -> Failure.local(ErrorCode.WRONG_CLUSTER, nodes.current() + " is not a Krita node").toException());
        if (discovers) {
            nodes.learn(Json.elements(cluster, "members").map(member -> member.path("address").asText()).toList());
        }
        nextDiscovery.set(Deadline.afterMs(DISCOVERY_INTERVAL_MS));
        identify(tokens.current(), call.remainingMs());
    }

    /** Sends a request that is safe to repeat, until it succeeds or the call ends. */
    JsonNode fetch(Call call, Request request) {
        return call.retry(() -> {
            Reply reply = attempt(call, request);
            try {
                return reply.json();
            } catch (UnavailableException e) {
                nodes.leave(reply.node());
                throw e;
            }
        });
    }

    Reply attempt(Call call, Request request) {
        return authenticated(call, token -> attempt(call, request, token));
    }

    /** Sends a request once. */
    Reply attempt(Call call, Request request, String token) {
        call.requireNotCanceled();
        call.requireTime();
        rediscoverIfDue();
        // A read sends 0, which only asks for the node's report.
        long sentFloor = request.isGet() ? 0 : floor.get();
        Reply reply = exchange(request.toMessage(call, nodes.current(), headers(token, sentFloor), clock));
        clock.learn(reply);
        long reported = reply.number(FLOOR_HEADER);
        // A lower report refutes the floor that was sent: it stems from a cluster that had this address before.
        if (reported > 0 && !floor.compareAndSet(sentFloor, reported)) {
            observe(reported);
        }
        Optional<Failure> failure = reply.failure();
        if (failure.filter(Failure::retry).isEmpty()) {
            call.recordSuccess();
        }
        if (failure.isPresent()) {
            throw blame(reply.node(), failure.get()).toException();
        }
        return reply;
    }

    /** Runs an attempt with the current token, and once more if that token has been rotated. */
    <T> T authenticated(Call call, Function<String, T> attempt) {
        String token = tokens.current();
        try {
            return attempt.apply(token);
        } catch (NotAppliedException e) {
            if (!tokens.replaceAfter(call, e, token)) {
                throw e;
            }
            String next = tokens.current();
            try {
                return attempt.apply(next);
            } catch (NotAppliedException again) {
                // A token that has a name was valid, and has expired since, as during a long poll.
                if (tokens.nameOf(next) == null || !tokens.replaceAfter(call, again, next)) {
                    throw again;
                }
                throw Failure.local(ErrorCode.UNAVAILABLE, "the token was rotated").toException(again);
            }
        }
    }

    /** Returns the successor of a token that an error has rejected, if it has the same name. */
    Optional<String> successor(Call call, KritaException error, String rejected) {
        if (!tokens.replaceAfter(call, error, rejected)) {
            return Optional.empty();
        }
        String next = tokens.current();
        identify(next, call.remainingMs());
        String earlier = tokens.nameOf(rejected);
        return earlier != null && earlier.equals(tokens.nameOf(next)) ? Optional.of(next) : Optional.empty();
    }

    /** Learns a token's name. A node reports it only while the secret is valid. */
    private void identify(String token, long limitMs) {
        if (token.isEmpty() || tokens.nameOf(token) != null || limitMs == 0) {
            return;
        }
        Call call = urgentCall(Duration.ofMillis(Math.min(IDENTIFY_MS_MAX, limitMs)));
        try {
            JsonNode identity = call.retry(() -> attempt(call, new Request("GET", "whoami").untimed(), token).json());
            Json.text(identity, "kind").ifPresent(kind -> tokens.setName(token, kind + ":" + identity.path("name")));
        } catch (KritaException e) {
            Background.LOG.log(Level.DEBUG, "cannot read the token's name", e);
        }
    }

    void observe(long version) {
        floor.accumulateAndGet(version, Math::max);
    }

    /** Leaves a node that may be at fault. Returns the failure that the call should act on. */
    Failure blame(String node, Failure failure) {
        if (failure.code() == ErrorCode.WRONG_CLUSTER && nextDiscovery.get() != null) {
            // Once the cluster has been found, a foreign server at one address is only an outage of that node.
            nodes.markDown(node);
            return Failure.local(ErrorCode.UNAVAILABLE, failure.message());
        }
        // After overload or contention, another node would only forward the request to the same leader.
        if (failure.retry() && failure.status() != 429 && !failure.isShed() && !failure.isContended()) {
            nodes.leave(node);
        }
        return failure;
    }

    private Map<String, String> headers(String token, long sentFloor) {
        Map<String, String> headers = new HashMap<>();
        headers.put(FLOOR_HEADER, Long.toString(sentFloor));
        if (!token.isEmpty()) {
            headers.put("Authorization", "Bearer " + token);
        }
        if (name != null) {
            headers.put("Krita-Cluster", name);
        }
        return headers;
    }

    private Reply exchange(Transport.Message message) {
        try {
            return transport.send(message);
        } catch (CancellationException e) {
            throw Failure.closed().afterSending().toException();
        } catch (InterruptedException e) {
            throw Failure.interrupted().afterSending().toException(e);
        } catch (ConnectLimiter.BacklogException e) {
            throw Failure.local(ErrorCode.UNAVAILABLE, e.getMessage()).toException(e);
        } catch (IOException e) {
            nodes.markDown(message.node());
            throw blame(message.node(), classify("cannot reach " + message.node() + ": " + e, e)).toException(e);
        }
    }

    private static Failure classify(String message, IOException error) {
        if (error instanceof HttpTimeoutException) {
            // Even a timeout of the connection can race with sending the request.
            return Failure.local(ErrorCode.DEADLINE_EXCEEDED, message).afterSending();
        }
        if (Failure.causes(error).anyMatch(CertificateException.class::isInstance)) {
            return Failure.local(ErrorCode.WRONG_CLUSTER, message + " (check the address and the CA)");
        }
        boolean isUnsent = error instanceof ConnectException || error instanceof SSLHandshakeException;
        return isUnsent ? Failure.local(ErrorCode.UNAVAILABLE, message) : Failure.inconclusive(message);
    }

    private void rediscoverIfDue() {
        Deadline due = nextDiscovery.get();
        if (discovers && due != null && due.hasPassed()
                && nextDiscovery.compareAndSet(due, Deadline.afterMs(DISCOVERY_INTERVAL_MS))) {
            Background.POOL.execute(() -> {
                try {
                    discover(call(Krita.DEFAULT_TIMEOUT));
                } catch (KritaException e) {
                    Background.LOG.log(Level.DEBUG, "cannot refresh the list of nodes", e);
                }
            });
        }
    }
}
