package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.krita.client.Markers.Subject;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.function.LongSupplier;
import java.util.function.Supplier;

/**
 * A client of one cluster. Share it in the whole program, because each client has its own connections and retry budget.
 *
 * <pre>{@code
 * try (Krita db = Krita.connect()) {
 *     db.transact(t -> {
 *         t.add("balance/ann", -5, atLeast(0));
 *         t.add("balance/bob", 5);
 *     }, idempotencyKey("payment-4711"));
 * }
 * }</pre>
 *
 * <p>A write is durable when its call returns. Any call can throw {@link NotAppliedException}, and a write also
 * {@link OutcomeUnknownException}. An interrupt ends a call with one of these and remains set, unless the method
 * declares {@code InterruptedException}.
 */
public final class Krita extends RangeReader implements AutoCloseable {
    static final Duration DEFAULT_TIMEOUT = Duration.ofSeconds(10);

    private final Cluster cluster;
    private final Source source;
    private final Markers markers;
    private final Optional<PutBatcher> batcher;
    private final Duration timeout;

    private Krita(Source source, Markers markers, Optional<PutBatcher> batcher, Duration timeout) {
        this.source = source;
        this.markers = markers;
        this.batcher = batcher;
        this.timeout = timeout;
        cluster = source.cluster();
    }

    /** Connects with the settings in the environment, or in the directory of {@code kritad demo} or {@code init}. */
    public static Krita connect() {
        return builder().connect();
    }

    /** Returns a builder, whose settings override those that {@link #connect} finds. */
    public static Builder builder() {
        return new Builder();
    }

    /** Returns a cheap view of this client with another time limit for each call. Closing it closes the client. */
    public Krita withTimeout(Duration limit) {
        return new Krita(source, markers, batcher, Deadline.positive(limit, "a timeout"));
    }

    /**
     * Returns a cheap view of this client that reads each key linearizably, but not all keys of a call at one point in
     * time. Its streams need no snapshot, so they never expire. Its transactions and snapshots are unchanged.
     */
    public Krita perKey() {
        return new Krita(source.perKey(), markers, batcher, timeout);
    }

    /**
     * Opens a snapshot of a range. It waits up to 3 seconds for an unavailable shard, and then
     * {@linkplain Snapshot#missingShards omits} it.
     */
    public Snapshot snapshot(Range range) {
        return trace("snapshot", () -> Snapshot.open(this, Request.ofRange("POST", "snapshots", range)));
    }

    /** Like {@link #snapshot}, but fails instead of omitting a shard. */
    public Snapshot completeSnapshot(Range range) {
        Request request = Request.ofRange("POST", "snapshots", range).parameter("complete", true);
        return trace("snapshot", () -> Snapshot.open(this, request));
    }

    /** Stores text. Returns the key's new version, or 0 with an idempotency key or a fence. */
    public long put(String key, String value, Options.ForPut... options) {
        return put(Bytes.of(key), Bytes.of(value), options);
    }

    /** Stores bytes. Returns the key's new version, or 0 with an idempotency key or a fence. */
    public long put(Bytes key, Bytes value, Options.ForPut... options) {
        Objects.requireNonNull(value, "value");
        Options given = new Options(options);
        if (given.needsTransaction()) {
            return commit("put", given, Subject.ownWrites(), transaction -> {
                transaction.writesTo(key).put(value, given);
                return 0L;
            });
        }
        return trace("put", () -> {
            Call call = call();
            LongSupplier alone = () -> write(call, key, Request.ofKey("PUT", "kv", key).options(given).value(value))
                    .path("version").asLong();
            // A shared request cannot belong to each caller's trace.
            boolean mayShare = batcher.isPresent() && options.length == 0 && call.traceHeaders().isEmpty();
            return mayShare ? batcher.get().put(call, key, value, alone) : alone.getAsLong();
        });
    }

    /** Stores an object as JSON. Returns the key's new version, or 0 with an idempotency key or a fence. */
    public long putJson(String key, Object value, Options.ForPut... options) {
        return put(Bytes.of(key), Value.replacing(() -> get(key), source.mapper(), value), options);
    }

    /** Deletes a key, and returns whether it existed. */
    public boolean delete(String key, Options.ForWrite... options) {
        return delete(Bytes.of(key), options);
    }

    /** Deletes a binary key, and returns whether it existed. */
    public boolean delete(Bytes key, Options.ForWrite... options) {
        Options given = new Options(options);
        if (given.needsTransaction()) {
            return commit("delete", given, Subject.write(Operation.Kind.DELETE, key, given.toJson()), transaction -> {
                boolean existed = transaction.get(key).isPresent();
                transaction.writesTo(key).delete(given);
                return existed;
            });
        }
        Request request = Request.ofKey("DELETE", "kv", key).options(given);
        return trace("delete", () -> write(call(), key, request)).path("existed").asBoolean();
    }

    /**
     * Adds to a counter, and returns the sum. A missing key counts as 0. With an idempotency key or a fence, this reads
     * the key, so prefer {@link Transaction#add(String, long, Options.ForAdd...)} for a busy one.
     */
    public long add(String key, long delta, Options.ForAdd... options) {
        return add(Bytes.of(key), delta, options);
    }

    /** Adds to a counter with a binary key, and returns the sum. */
    public long add(Bytes key, long delta, Options.ForAdd... options) {
        Options given = new Options(options);
        if (given.needsTransaction()) {
            Subject<Long> add = Subject.write(Operation.Kind.ADD, key, given.toJson().put("delta", delta));
            return commit("add", given, add, transaction -> {
                transaction.writesTo(key).add(delta, given);
                return transaction.get(key).orElseThrow().asLong();
            });
        }
        ObjectNode body = given.toJson().put("delta", delta).put("return_value", true).without("ttl");
        Request request = Request.ofKey("POST", "add", key).parameter("ttl", given.text("ttl").orElse(null));
        request.json(Json.encode(Json.MAPPER, body));
        return trace("add", () -> write(call(), key, request)).path("sum").asLong();
    }

    /**
     * Adds to a spread counter: a total, such as a fee account, that has a cell on each shard. The cells are the
     * ordinary keys <code>KEY{~NUMBER}</code>. The add takes no bounds, and a TTL applies to a new counter.
     */
    public void addSpread(String key, long delta, Options.ForAdd... options) {
        addSpread(Bytes.of(key), delta, options);
    }

    /** Adds to a spread counter with a binary name. */
    public void addSpread(Bytes key, long delta, Options.ForAdd... options) {
        Options given = new Options(options);
        commit("addSpread", given, Subject.ownWrites(), transaction -> {
            transaction.spreadAdds().add(key, delta, given);
            return null;
        });
    }

    /** Returns the exact total of a spread counter. It needs every shard, unless the name has a hash tag. */
    public long getTotal(String key) {
        return getTotal(Bytes.of(key));
    }

    /** Like {@link #getTotal(String)}, for a binary name. */
    public long getTotal(Bytes key) {
        Request request = Request.ofKey("GET", "total", key);
        return trace("getTotal", () -> cluster.fetch(call(), request)).path("total").asLong();
    }

    /**
     * Atomically adds the total of a spread counter to the key {@code to}, resets the counter, and returns the amount.
     * Concurrent adds wait briefly, and count either in this move or afterwards.
     */
    public long moveTotal(String key, String to) {
        return moveTotal(Bytes.of(key), Bytes.of(to));
    }

    /** Like {@link #moveTotal(String, String)}, for binary keys. */
    public long moveTotal(Bytes key, Bytes to) {
        Bytes body = Json.encode(Json.MAPPER, Json.object().put("to_base64", to.requireKey().array()));
        Request request = Request.ofKey("POST", "move-total", key).json(body);
        return trace("moveTotal", () -> new Write(cluster, request, List.of(key, to)).send(call()))
                .path("moved").asLong();
    }

    /** Gives a key a new TTL. Returns false if the key does not exist. */
    public boolean touch(String key, Duration ttl) {
        return touch(Bytes.of(key), ttl);
    }

    /** Gives a binary key a new TTL. Returns false if the key does not exist. */
    public boolean touch(Bytes key, Duration ttl) {
        return trace("touch", () -> setExpiry(key, "ttl", Json.duration(Deadline.positive(ttl, "a TTL"))));
    }

    /** Removes a key's TTL. Returns false if the key does not exist. */
    public boolean persist(String key) {
        return persist(Bytes.of(key));
    }

    /** Removes a binary key's TTL. Returns false if the key does not exist. */
    public boolean persist(Bytes key) {
        return trace("persist", () -> setExpiry(key, "persist", "true"));
    }

    /**
     * Runs a function as a strictly serializable transaction. After a conflict, the function runs again; one timeout
     * covers all attempts.
     *
     * @throws X if the function throws it, which rolls the transaction back
     */
    public <X extends Exception> void transact(Transaction.Action<X> body, Options.ForCommit... options) throws X {
        transactAndGet(transaction -> {
            body.run(transaction);
            return null;
        }, options);
    }

    /** Like {@link #transact}, and returns the result of the attempt that has committed. */
    public <T, X extends Exception> T transactAndGet(Transaction.Computation<T, X> body, Options.ForCommit... options)
            throws X {
        return commit("transact", new Options(options), Subject.request(Bytes.of("{}"), Optional.empty()), body);
    }

    /**
     * Like {@link #transactAndGet} with an {@linkplain Options#idempotencyKey idempotency key}, for the request that
     * the body carries out. The commit stores the result as JSON, and a repeat returns it without running the body.
     *
     * @throws KeyReusedException if the key was used for a different request
     */
    public <T, X extends Exception> T transactRequest(Object request, Class<T> resultType,
            Transaction.Computation<T, X> body, Options.ForCommit... options) throws X {
        Options given = new Options(options);
        if (given.applicationKey().isEmpty()) {
            throw new IllegalArgumentException("a request must have an idempotency key");
        }
        Bytes json = Json.encode(source().mapper(), Objects.requireNonNull(request, "request"));
        return commit("transact", given, Subject.request(json, Optional.of(resultType)), body);
    }

    /** Returns whether a call with this idempotency key has committed. If not, one that is in flight still may. */
    public boolean wasApplied(String idempotencyKey) {
        return trace("wasApplied", () -> markers.exists(call(), Options.requireIdempotencyKey(idempotencyKey)));
    }

    /**
     * Decides a write by resending it, so a write that never arrived is applied now. Call it within 5 minutes.
     *
     * @return true if the write is applied, exactly once; false if it never will be
     * @throws OutcomeUnknownException if the write is still undecided
     * @throws AlreadyAppliedException if another call with its idempotency key has committed instead
     */
    public boolean resolve(OutcomeUnknownException unknown) {
        return trace("resolve", () -> unknown.resolve(cluster.urgentCall(timeout)));
    }

    /** Waits until a key exists, through any outage. */
    public Entry waitFor(String key) throws InterruptedException {
        return waitFor(key, Deadline.FOREVER).orElseThrow();
    }

    /** Waits until a key exists. Returns nothing after the wait, or throws if the wait ends during an outage. */
    public Optional<Entry> waitFor(String key, Duration wait) throws InterruptedException {
        Deadline end = Deadline.after(wait);
        return trace("waitFor", () -> cluster.lifetime().runWait(() -> source.await(Bytes.of(key), end)));
    }

    /** Opens a watch. Every write to the range that starts after this returns is delivered. */
    public Watch watch(Range range, Options.ForWatch... options) {
        return trace("watch", () -> new Watch(source, range, new Options(options), timeout).establish());
    }

    /**
     * Waits for a lock, through any outage.
     *
     * @param ttl how long the lock outlives a holder that has died; use 5 seconds or more
     */
    public DistributedLock lock(String key, Duration ttl) throws InterruptedException {
        return tryLock(key, ttl, Deadline.FOREVER).orElseThrow();
    }

    /** Like {@link #lock}, but returns nothing if another client holds the lock for the whole wait, which may be 0. */
    public Optional<DistributedLock> tryLock(String key, Duration ttl, Duration wait) throws InterruptedException {
        Lease lease = new Lease(cluster, Bytes.of(key), Deadline.millis(Deadline.positive(ttl, "a TTL")), timeout);
        return trace("lock", () -> cluster.lifetime().runWait(() -> lease.acquire(Deadline.after(wait))));
    }

    /**
     * Deletes the keys of a range, which needs both bounds, and spares queues and held locks. It is not atomic: it
     * deletes every key that existed at its start and was not written meanwhile, and none that is written after it has
     * returned. The timeout applies to each of its requests.
     *
     * @throws OutcomeUnknownException if some keys may have been deleted; repeat the call instead of {@link #resolve}
     */
    public RangeDeletion deleteRange(Range range) {
        // A node of 0.4.0 spares queues only on request.
        return trace("deleteRange", () -> RangeDeletion.run(cluster, this::call, range, "keep_queues"));
    }

    /** Like {@link #deleteRange}, but also deletes each queue that lies wholly in the range. */
    public RangeDeletion deleteRangeAndQueues(Range range) {
        return trace("deleteRangeAndQueues", () -> RangeDeletion.run(cluster, this::call, range, "delete_queues"));
    }

    /** Returns the queue with this name, without a request. */
    public JobQueue queue(String name) {
        return new JobQueue(this, name);
    }

    /** Returns the calls that manage secondary indexes, without a request. */
    public Indexes indexes() {
        return new Indexes(this);
    }

    /**
     * Sends a request to any route of the REST API, with the client's connections, token and failover. It reads the
     * whole response, so it cannot serve a watch. The client repeats a request that certainly was not applied. If an
     * attempt may have been, it continues only with an {@linkplain RestRequest#idempotent idempotent} one.
     *
     * @throws NotAppliedException if the response is an error
     * @throws OutcomeUnknownException if a request other than a GET may have been applied; {@link #resolve} rejects it
     */
    public RestResponse request(RestRequest request) {
        return trace("request", () -> request.send(source, call()));
    }

    /** Returns the builder of a worker. */
    public Worker.Builder worker() {
        return new Worker.Builder(this);
    }

    /**
     * Releases the client's locks and snapshots, and ends its waits and watches. Other calls in progress finish, and
     * new ones fail. Workers stop too, so close them first to let their handlers finish.
     */
    @Override
    public void close() {
        cluster.lifetime().close();
    }

    @Override
    Source source() {
        return source;
    }

    Duration timeout() {
        return timeout;
    }

    <T, X extends Exception> T commit(String name, Options options, Subject<T> subject,
            Transaction.Computation<T, X> body) throws X {
        return trace(name, () -> markers.transact(call(), body, options, subject));
    }

    @Override
    Call call() {
        return cluster.call(timeout);
    }

    private JsonNode write(Call call, Bytes key, Request request) {
        try {
            return new Write(cluster, request, List.of(key)).send(call);
        } catch (NotAppliedException e) {
            throw e.failure().about(key).toException(e.getCause());
        }
    }

    private boolean setExpiry(Bytes key, String parameter, String value) {
        Request request = Request.ofKey("POST", "touch", key).parameter(parameter, value);
        try {
            new Write(cluster, request, List.of(key)).recording(ErrorCode.NOT_FOUND).send(call());
            return true;
        } catch (NotAppliedException e) {
            if (e.code() != ErrorCode.NOT_FOUND) {
                throw e;
            }
            return false;
        }
    }

    /** Configures a client. It is not thread-safe. */
    public static final class Builder {
        private List<String> nodes;
        private String profile;
        private String clusterName;
        private Supplier<String> token;
        private Path ca;
        private boolean insecure;
        private boolean discovers = true;
        private boolean coalesces = true;
        private Duration timeout = DEFAULT_TIMEOUT;
        private CallListener listener;
        private ObjectMapper mapper = Json.MAPPER;
        private String markerPrefix = "~idempotency/";
        private Duration markerTtl = Duration.ofHours(24);

        private Builder() {}

        /** Sets the nodes as {@code host:port} or URLs; one reachable node is enough. URLs need no {@link #ca}. */
        public Builder nodes(String... addresses) {
            if (addresses.length == 0) {
                throw new IllegalArgumentException("nodes must name at least one node");
            }
            nodes = List.of(addresses);
            return this;
        }

        /** Selects a profile: a directory, {@code demo}, or a name in {@code ~/.config/krita/profiles}. */
        public Builder profile(String name) {
            profile = Options.notEmpty(name, "a profile");
            return this;
        }

        /** Refuses to use a cluster with another name. */
        public Builder clusterName(String name) {
            clusterName = Options.notEmpty(name, "a cluster name");
            return this;
        }

        /** Sets a fixed token. */
        public Builder token(String secret) {
            Objects.requireNonNull(secret, "secret");
            return tokenSource(() -> secret);
        }

        /** Reads the token from a file, and again whenever the cluster rejects it. */
        public Builder tokenFile(Path file) {
            return tokenSource(Profile.tokenIn(Objects.requireNonNull(file, "file")));
        }

        /**
         * Gets the token from a function, and again whenever the cluster rejects it. One background thread calls it at
         * a time. If it takes more than 30 seconds and more than the {@link #timeout}, the client may interrupt it.
         */
        public Builder tokenSource(Supplier<String> supplier) {
            token = Objects.requireNonNull(supplier, "supplier");
            return this;
        }

        /** Trusts only the CA certificates in a PEM file, or in the {@code ca.crt} of a directory. */
        public Builder ca(Path path) {
            ca = Objects.requireNonNull(path, "path");
            return this;
        }

        /** Connects without TLS, which exposes the token and the data to the network. */
        public Builder insecure() {
            insecure = true;
            return this;
        }

        /** Sets whether to fail over to all members, as by default. */
        public Builder discover(boolean enabled) {
            discovers = enabled;
            return this;
        }

        /** Sets whether small concurrent puts without options share requests, as by default. */
        public Builder coalesce(boolean enabled) {
            coalesces = enabled;
            return this;
        }

        /** Sets the time limit of each call, including its retries. The default is 10 seconds. */
        public Builder timeout(Duration limit) {
            timeout = Deadline.positive(limit, "a timeout");
            return this;
        }

        /**
         * Sets the mapper for values and job bodies. The default ignores unknown members, reads untyped fractions as
         * {@code BigDecimal}, and writes dates and times as RFC 3339 strings.
         */
        public Builder objectMapper(ObjectMapper objectMapper) {
            mapper = Objects.requireNonNull(objectMapper, "objectMapper");
            return this;
        }

        /** Reports each call, for traces and metrics. */
        public Builder listener(CallListener callListener) {
            listener = Objects.requireNonNull(callListener, "callListener");
            return this;
        }

        /**
         * Sets where and for how long {@linkplain Options#idempotencyKey idempotency keys} are stored. The defaults are
         * {@code ~idempotency/} and 24 hours. The token needs read and write permission on the prefix.
         */
        public Builder idempotencyKeys(String prefix, Duration ttl) {
            markerPrefix = Options.notEmpty(prefix, "the prefix of idempotency keys");
            markerTtl = Deadline.positive(ttl, "a TTL");
            return this;
        }

        /**
         * Connects, and discovers the other nodes.
         *
         * @throws IllegalArgumentException if a setting is invalid, or a file cannot be read
         * @throws NotAppliedException if no node responds within the timeout, or the token or the CA is wrong
         */
        public Krita connect() {
            Profile settings = settings().complete(profile, System.getenv(), Path.of(""));
            return connect(settings, new HttpTransport(Optional.ofNullable(settings.ca())));
        }

        Krita connect(Profile settings, Transport transport) {
            Cluster cluster = new Cluster(settings, transport, discovers, timeout, new Tracer(listener));
            cluster.connect(cluster.call(timeout));
            Source source = new Source(cluster, mapper, null, false);
            Markers markers = new Markers(source, new Transactor(source), markerPrefix, markerTtl);
            Optional<PutBatcher> batcher = coalesces ? Optional.of(new PutBatcher(cluster)) : Optional.empty();
            return new Krita(source, markers, batcher, timeout);
        }

        Profile settings() {
            return new Profile(nodes, null, clusterName, token, ca, insecure);
        }
    }
}
