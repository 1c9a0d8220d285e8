package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.http.HttpTimeoutException;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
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
    /** From this latency on, the client probes a node. */
    private static final long SLOW_MS = 50;
    /** That of release 0.4.0. An older node would ignore fields of some requests. */
    private static final int FEATURE_VERSION_MIN = 23;
    private static final int GATE_SLOTS = 256;
    /** The HTTP status of {@code WRONG_CLUSTER}. */
    private static final int MISDIRECTED = 421;

    private record GateKey(Request.Lane lane, String leader) {}

    private final Transport transport;
    private final Nodes nodes;
    private final Binding binding;
    private final Routes routes = new Routes();
    private final Tokens tokens;
    private final Tracer tracer;
    private final List<String> configured;
    private final boolean discovers;
    private final Lifetime lifetime = new Lifetime();
    private final RetryBudget budget = new RetryBudget(System::nanoTime);
    private final Map<GateKey, Gate> gates = new ConcurrentHashMap<>();
    /** The highest version seen. Writes commit above it, so watches and restores order them after those reads. */
    private final AtomicLong floor = new AtomicLong();
    private final LogClock clock = new LogClock();
    /** Null until a node has responded. */
    private final AtomicReference<Deadline> nextDiscovery = new AtomicReference<>();
    private volatile String name;
    private volatile boolean acceptsAnchors;

    static {
        // A class whose initialization meets a full heap stays unusable, and that is when the first failure may occur.
        Failure.closed().toException();
    }

    Cluster(Profile settings, Transport transport, boolean discovers, Duration timeout, Tracer tracer) {
        this.transport = transport;
        this.tracer = tracer;
        configured = settings.urls();
        this.discovers = discovers;
        nodes = new Nodes(settings.urls());
        binding = new Binding(configured, nodes, this::ask, this::use);
        tokens = new Tokens(Objects.requireNonNullElse(settings.token(), () -> ""),
                Math.max(TOKEN_LOAD_MS_MIN, Deadline.millis(timeout)), token -> identify(token, IDENTIFY_MS_MAX));
        name = settings.clusterName();
    }

    void connect(Call call) {
        tokens.loadFirst(call);
        discover(call);
    }

    /** Returns the ID of the cluster that the client uses now. */
    String id() {
        return binding.id();
    }

    Lifetime lifetime() {
        return lifetime;
    }

    Tracer tracer() {
        return tracer;
    }

    /** Returns the cluster's time, or this machine's if no node has reported it. */
    long logTimeMs() {
        long estimate = clock.after(0);
        return estimate > 0 ? estimate : System.currentTimeMillis();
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

    CompletableFuture<Void> releaseSnapshot(String token) {
        return release(new Request("DELETE", "snapshots").parameter("snapshot", token));
    }

    /** Sends a request that releases something which also expires. Its response may have no body. */
    CompletableFuture<Void> release(Request request) {
        return lifetime.cleanUp(() -> {
            Call call = urgentCall(RELEASE_TIMEOUT);
            call.retry(() -> attempt(call, request));
        });
    }

    private void discover(Call call) {
        Request request = new Request("GET", "cluster").untimed();
        String previous = id();
        Reply reply = call.retry(() -> {
            Reply received = attempt(call, request);
            JsonNode cluster = jsonOf(call, received);
            int version = cluster.path("feature_version").asInt();
            // A node that restarts reports an earlier version until it has replayed its log, so this error is retried.
            if (previous.isEmpty() && cluster.has("cluster_name") && version < FEATURE_VERSION_MIN) {
                call.avoid(received.node());
                throw Failure.local(ErrorCode.UNAVAILABLE, "the cluster has feature version " + version
                        + ", but the client needs " + FEATURE_VERSION_MIN + ": upgrade the cluster").toException();
            }
            return received;
        });
        Binding.Answer answer = new Binding.Answer(reply.node(), reply.json());
        if (Json.text(answer.cluster(), "cluster_name").isEmpty()) {
            throw Failure.local(ErrorCode.WRONG_CLUSTER, reply.node() + " is not a Krita node").toException();
        }
        binding.adopt(previous, previous.isEmpty() ? binding.firstCluster(answer) : answer);
        if (!answer.isPrimary() && !previous.isEmpty()) {
            binding.suspectReplacement();
        }
        nextDiscovery.set(Deadline.afterMs(DISCOVERY_INTERVAL_MS));
        identify(tokens.current(), call.remainingMs());
    }

    private void use(Binding.Answer answer, boolean isNew) {
        if (isNew) {
            routes.clear();
            nodes.forgetAllBut(answer.node());
        }
        JsonNode cluster = answer.cluster();
        name = cluster.path("cluster_name").asText();
        acceptsAnchors = cluster.path("hash_tags").asBoolean();
        List<String> members = answer.addresses().filter(address -> discovers)
                .flatMap(address -> memberUrl(address, answer.node()).stream()).toList();
        nodes.learn(members, node -> Background.POOL.execute(() -> probe(node)));
    }

    private Optional<Binding.Answer> ask(String node, String clusterId) {
        try {
            Reply reply = get(node, "/v1/cluster", clusterId);
            return Optional.of(new Binding.Answer(node, reply.json())).filter(answer -> !answer.id().isEmpty());
        } catch (KritaException e) {
            return Optional.empty();
        }
    }

    /** Sends one request that is no part of a call. */
    private Reply get(String node, String path, String clusterId) {
        return exchange(new Transport.Message(waitCall(Deadline.afterMs(0)), node, "GET", path,
                headers(tokens.current(), 0, clusterId), Bytes.EMPTY, Request.ATTEMPT_MS, 0));
    }

    private static Optional<String> memberUrl(String address, String sender) {
        Optional<String> url = Nodes.memberUrl(address, sender);
        if (url.isEmpty()) {
            Background.LOG.log(Level.WARNING, "cannot use a member: its address is not a valid host: " + address);
        }
        return url;
    }

    Optional<String> leaderOf(Bytes key) {
        return Optional.ofNullable(routes.leaderOf(key));
    }

    /** Whether hash tags are on, so that a batch can have an anchor key. */
    boolean acceptsAnchors() {
        return acceptsAnchors;
    }

    /** Finds out whether a node of this cluster is ready at an address. */
    private void probe(String node) {
        Function<String, Reply> get = path -> get(node, path, id());
        try {
            Reply cluster = get.apply("/v1/cluster");
            if (cluster.failure(false).filter(e -> e.code() == ErrorCode.UNAUTHENTICATED || e.isLimit()).isPresent()) {
                nodes.served(node, false);
            } else if (Json.parse(cluster.body()).path("cluster_name").asText().equals(name)) {
                // A proxy may not pass this path on, which is no fault of its node.
                nodes.probed(node, get.apply("/readyz").status() < 500 ? Nodes.Health.READY : Nodes.Health.RESPONDING);
            } else {
                nodes.markDown(node);
                // Calls prefer the members, even if all are down, so only a probe may meet the successor at a seed.
                if (cluster.status() == MISDIRECTED && !nodes.isAnyReady()) {
                    binding.suspectReplacement();
                }
            }
        } catch (KritaException e) {
            Background.LOG.log(Level.DEBUG, "cannot probe a node", e);
        }
    }

    /** Sends a request that is safe to repeat, until it succeeds or the call ends. */
    JsonNode fetch(Call call, Request request) {
        return call.retry(() -> jsonOf(call, attempt(call, request)));
    }

    private JsonNode jsonOf(Call call, Reply reply) {
        try {
            return reply.json();
        } catch (UnavailableException e) {
            nodes.leave(reply.node());
            call.avoid(reply.node());
            throw e;
        }
    }

    Reply attempt(Call call, Request request) {
        return authenticated(call, token -> attempt(call, request, token));
    }

    /** Returns the gate of the requests that wait for the same resources as this one. */
    Gate gateOf(Request request) {
        GateKey key = new GateKey(request.lane(), routes.leaderOf(request.routingKey()));
        return gates.computeIfAbsent(key, unused -> new Gate(GATE_SLOTS));
    }

    /** Sends a request once. */
    Reply attempt(Call call, Request request, String token) {
        call.requireNotCanceled();
        call.requireTime();
        if (!call.isOrdinary() || request.lane() == Request.Lane.URGENT || request.isLongPoll()) {
            return send(call, request, token);
        }
        Gate gate = gateOf(request);
        gate.enter(call.patienceMs());
        Gate.Load load = Gate.Load.UNKNOWN;
        try {
            Reply reply = send(call, request, token);
            load = Gate.Load.SERVED;
            return reply;
        } catch (NotAppliedException e) {
            load = Gate.Load.of(e.failure());
            throw e;
        } finally {
            gate.exit(load);
        }
    }

    private Reply send(Call call, Request request, String token) {
        rediscoverIfDue();
        // A read sends 0, which only asks for the node's report.
        long sentFloor = request.isGet() ? 0 : floor.get();
        String clusterId = request.clusterId().orElseGet(this::id);
        Map<String, String> headers = headers(token, sentFloor, clusterId);
        if (request.routingKey() != null && nodes.hasChoice()) {
            headers.put("Krita-Routing", "node");
        }
        String node = nodes.choose(routes.leaderOf(request.routingKey()), call.failedNode());
        Deadline slow = Deadline.afterMs(SLOW_MS);
        Reply reply = exchange(request.toMessage(call, node, headers, clock));
        if (reply.status() != MISDIRECTED && clusterId.equals(id())) {
            learn(reply, sentFloor);
        }
        if (reply.isRefusal(request.isGet())) {
            throw refusal(call, reply).toException();
        }
        Optional<Failure> failure = reply.failure(request.allowsStale())
                .or(() -> request.verdict().flatMap(verdict -> verdict.apply(jsonOf(call, reply))));
        if (failure.filter(Failure::retry).isEmpty()) {
            call.recordSuccess();
        }
        if (failure.filter(it -> it.code() != ErrorCode.NOT_FOUND && it.outcome() != Outcome.NEVER_APPLIED).isEmpty()) {
            nodes.served(node, slow.hasPassed() && !request.isLongPoll());
        }
        if (failure.isPresent()) {
            // A node of release 0.4.0 rejects the cluster's ID as an unknown outcome, which a read cannot have.
            boolean mayBeForeign = failure.get().code() == ErrorCode.UNKNOWN_OUTCOME && !failure.get().retry();
            if (mayBeForeign && !clusterId.isEmpty()) {
                nodes.markDown(node);
                if (request.lane() == Request.Lane.READ) {
                    failure = Optional.of(Failure.inconclusive(failure.get().message()));
                }
            }
            throw blame(call, node, failure.get()).toException();
        }
        return reply;
    }

    /** Takes the reports in a response of the client's own cluster. */
    private void learn(Reply reply, long sentFloor) {
        routes.learn(reply);
        clock.learn(reply);
        long reported = reply.number(FLOOR_HEADER);
        // A lower report refutes the floor that was sent: it stems from a cluster that had this address before.
        if (reported > 0 && !floor.compareAndSet(sentFloor, reported)) {
            observe(reported);
        }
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

    private Failure blame(Call call, String node, Failure failure) {
        Failure blamed = blame(node, failure);
        if (mayBeFaultOfNode(blamed)) {
            call.avoid(node);
        }
        return blamed;
    }

    /** After overload or contention, another node would only forward the request to the same leader. */
    private static boolean mayBeFaultOfNode(Failure failure) {
        return failure.retry() && failure.status() != 429 && !failure.isShed() && !failure.isContended();
    }

    /** Leaves a node that may be at fault. Returns the failure that the call should act on. */
    Failure blame(String node, Failure failure) {
        if (failure.code() == ErrorCode.WRONG_CLUSTER || failure.details().path("read_only").asBoolean()) {
            binding.suspectReplacement();
        }
        if (failure.code() == ErrorCode.WRONG_CLUSTER && nextDiscovery.get() != null) {
            // Once the cluster has been found, a foreign server at one address is only an outage of that node.
            nodes.markDown(node);
            return Failure.local(ErrorCode.UNAVAILABLE, failure.message());
        }
        if (mayBeFaultOfNode(failure)) {
            nodes.leave(node);
        }
        return failure;
    }

    private Failure refusal(Call call, Reply reply) {
        String message = reply.node() + " responded with status " + reply.status();
        if (reply.isTooLarge()) {
            return Failure.local(ErrorCode.WRONG_CLUSTER, message + ": the request is too large for a proxy");
        }
        nodes.markDown(reply.node());
        // A member's address may have passed to another server. A proxy may lack its route for a moment, which must not
        // end a watch or a worker.
        boolean isOutage = !configured.contains(reply.node()) || (call.isWait() && reply.status() == 404);
        ErrorCode code = isOutage ? ErrorCode.UNAVAILABLE : ErrorCode.WRONG_CLUSTER;
        return Failure.local(code, message + " and no Krita error");
    }

    private Map<String, String> headers(String token, long sentFloor, String clusterId) {
        Map<String, String> headers = new HashMap<>();
        headers.put(FLOOR_HEADER, Long.toString(sentFloor));
        if (!token.isEmpty()) {
            headers.put("Authorization", "Bearer " + token);
        }
        if (name != null) {
            headers.put("Krita-Cluster", name);
        }
        if (!clusterId.isEmpty()) {
            headers.put("Krita-Cluster-Id", clusterId);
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
            Failure failure = classify("cannot reach " + message.node() + ": " + e, e);
            throw blame(message.call(), message.node(), failure).toException(e);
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
        if (due != null && due.hasPassed()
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
