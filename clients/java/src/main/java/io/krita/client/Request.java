package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.net.URLEncoder;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.StringJoiner;
import java.util.TreeMap;
import java.util.function.Function;

/** Builds a REST request, without the parts that differ between its attempts. */
final class Request {
    /** Separates the requests that must not wait for each other. An urgent one never waits in the client. */
    enum Lane { READ, WRITE, LOCKING, URGENT }

    /** A node that hangs must leave time to try the others. */
    static final long ATTEMPT_MS = 2000;
    /** The longest timeout that a node accepts. */
    static final long TIMEOUT_MS_MAX = 600_000;

    /** How long after its own time limit a node may respond. A late error is better than an unknown outcome. */
    private static final long GRACE_MS = 400;
    /** The longest wait of one long poll. It bounds the time to notice a node that hangs. */
    private static final long POLL_MS_MAX = 5000;
    private static final int VALUE_BYTES_MAX = 16 << 20;
    private static final int JSON_BYTES_MAX = 8 << 20;

    private final String method;
    private final String path;
    private final Map<String, String> parameters = new LinkedHashMap<>();
    private final Map<String, String> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
    private Bytes body = Bytes.EMPTY;
    private long attemptMs = ATTEMPT_MS;
    private Deadline pollEnd;
    private long silenceMs;
    private boolean isTimed = true;
    private Bytes routingKey;
    private boolean allowsStale;
    private Function<JsonNode, Optional<Failure>> verdict;
    /** A {@link Write} changes it. The method does not decide, because many reads are POSTs. */
    private Lane lane = Lane.READ;
    private volatile String clusterId;

    Request(String method, String route) {
        this.method = method;
        path = "/v1/" + route;
    }

    static Request ofKey(String method, String route, Bytes key) {
        return new Request(method, route + "/" + key.requireKey().base64Url()).parameter("key_encoding", "base64url")
                .routedBy(key);
    }

    static Request ofRange(String method, String route, Range range) {
        return new Request(method, route).within(range.start())
                .parameter("key_encoding", "base64url")
                .parameter("start", range.start().isEmpty() ? null : range.start().base64Url())
                .parameter("end", range.end().isEmpty() ? null : range.end().base64Url());
    }

    static Request post(String route, JsonNode body) {
        return new Request("POST", route).json(Json.encode(Json.MAPPER, body));
    }

    static String escape(String text) {
        return URLEncoder.encode(text, UTF_8).replace("+", "%20");
    }

    /** Sets a query parameter, or removes it if the value is null. */
    Request parameter(String name, Object value) {
        parameters.compute(name, (unused, old) -> value == null ? null : escape(value.toString()));
        return this;
    }

    Request header(String name, String value) {
        headers.put(name, value);
        return this;
    }

    boolean hasHeader(String name) {
        return headers.containsKey(name);
    }

    Request ifVersion(long version) {
        return version == 0 ? header("If-None-Match", "*") : header("If-Match", "\"" + version + "\"");
    }

    Request options(Options options) {
        options.expectedVersion().ifPresent(this::ifVersion);
        ObjectNode others = options.toJson().without("if_version");
        others.fieldNames().forEachRemaining(name -> parameter(name, others.get(name).asText()));
        return this;
    }

    Request value(Bytes value) {
        body = requireAtMost(VALUE_BYTES_MAX, value, "a value");
        return header("Content-Type", "application/octet-stream");
    }

    Request json(Bytes json) {
        body = requireAtMost(JSON_BYTES_MAX, json, "a request, with its keys and values as base64,");
        return header("Content-Type", "application/json");
    }

    /** Sets the time limit of the first attempt. */
    Request attemptMs(long ms) {
        attemptMs = ms;
        return this;
    }

    /** Makes the request a long poll, which may also return sooner without a result. */
    Request pollUntil(Deadline end) {
        pollEnd = end;
        return this;
    }

    /** Streams the response, which fails if the node sends nothing for this long. */
    Request streamed(long silenceMsMax) {
        silenceMs = silenceMsMax;
        return this;
    }

    /** Omits {@code timeout_ms}, for a route that rejects it. */
    Request untimed() {
        isTimed = false;
        return this;
    }

    /** Prefers the leader of a key, or any node if it is null. */
    Request routedBy(Bytes key) {
        routingKey = key;
        return this;
    }

    /** Routes the request for a range by its start. Outside a hash tag, a range needs all shards. */
    Request within(Bytes start) {
        return routedBy(start.hashTag().isPresent() ? start : null);
    }

    /** Sets the function that finds a failure of the attempt inside a successful response. */
    Request judgedBy(Function<JsonNode, Optional<Failure>> judge) {
        verdict = judge;
        return this;
    }

    Optional<Function<JsonNode, Optional<Failure>>> verdict() {
        return Optional.ofNullable(verdict);
    }

    Request in(Lane other) {
        lane = other;
        return this;
    }

    /** Makes the next attempts fail at any other cluster, even if the client has moved there. */
    void bindTo(String id) {
        clusterId = id;
    }

    Optional<String> clusterId() {
        return Optional.ofNullable(clusterId);
    }

    Lane lane() {
        return lane;
    }

    Bytes routingKey() {
        return routingKey;
    }

    boolean isLongPoll() {
        return pollEnd != null;
    }

    /** Accepts a read that no quorum has confirmed. */
    Request allowingStale() {
        allowsStale = true;
        return this;
    }

    boolean allowsStale() {
        return allowsStale;
    }

    static boolean isRead(String method) {
        return method.equals("GET");
    }

    boolean isGet() {
        return isRead(method);
    }

    /** The longest time for which a node accepts one of the call's attempts so far. */
    long lifetimeMsMax(Call call) {
        return POLL_MS_MAX + call.attemptMs(attemptMs) + GRACE_MS;
    }

    Transport.Message toMessage(Call call, String node, Map<String, String> clientHeaders, LogClock clock) {
        long waitMs = pollEnd == null ? 0 : Math.min(POLL_MS_MAX, pollEnd.remainingMs());
        long timeoutMs = Math.max(1, Math.min(call.attemptMs(attemptMs), call.remainingMs() - waitMs));
        StringJoiner query = new StringJoiner("&", "?", "").setEmptyValue("");
        parameters.forEach((name, value) -> query.add(name + "=" + value));
        if (pollEnd != null) {
            query.add("wait=" + waitMs + "ms");
        }
        if (isTimed) {
            query.add("timeout_ms=" + Math.min(TIMEOUT_MS_MAX, timeoutMs));
        }
        Map<String, String> all = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        all.putAll(call.traceHeaders());
        all.putAll(headers);
        all.putAll(clientHeaders);
        long limitMs = waitMs + timeoutMs + GRACE_MS;
        // A read sends 0, which only asks for the node's time.
        all.put(LogClock.DEADLINE_HEADER, Long.toString(isGet() ? 0 : clock.after(limitMs)));
        return new Transport.Message(call, node, method, path + query, all, body, limitMs, silenceMs);
    }

    /** A node may close the connection during an oversized upload, which would look like an unknown outcome. */
    private static Bytes requireAtMost(int bytesMax, Bytes body, String what) {
        if (body.size() > bytesMax) {
            String message = what + " must be at most " + bytesMax + " bytes, not " + body.size();
            throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
        }
        return body;
    }
}
