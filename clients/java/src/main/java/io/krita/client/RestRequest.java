package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.net.URI;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.function.Function;

/** A request to any route of the REST API, for {@link Krita#request}. It is not thread-safe. */
public final class RestRequest {
    private static final String PREFIX = "/v1/";

    private final String method;
    private final String route;
    private final Map<String, String> parameters = new LinkedHashMap<>();
    private final Map<String, String> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
    /** Null without a body. */
    private Function<ObjectMapper, Bytes> body;
    private boolean isIdempotent;
    private Duration attemptTimeout;

    private RestRequest(String method, String route) {
        this.method = method;
        this.route = route;
        isIdempotent = Request.isRead(method);
    }

    /** Starts a request other than HEAD. The path starts with {@code /v1/}, is percent-encoded, and has no query. */
    public static RestRequest of(String method, String path) {
        if (method.equals("HEAD")) {
            throw new IllegalArgumentException("cannot send HEAD, whose errors have no body: use GET");
        }
        if (!path.startsWith(PREFIX) || !path.equals(URI.create(path).getRawPath())) {
            throw new IllegalArgumentException("a path must start with /v1/ and have no query, unlike " + path);
        }
        return new RestRequest(method, path.substring(PREFIX.length()));
    }

    /** Sets a query parameter. */
    public RestRequest parameter(String name, Object value) {
        parameters.put(Request.escape(name), value.toString());
        return this;
    }

    /** Sets a header. */
    public RestRequest header(String name, String value) {
        headers.put(name, Objects.requireNonNull(value, "value"));
        return this;
    }

    /** Sends bytes, whose default {@code Content-Type} is {@code application/octet-stream}. */
    public RestRequest body(Bytes bytes) {
        Objects.requireNonNull(bytes, "bytes");
        body = unused -> bytes;
        return this;
    }

    /** Sends an object, such as a map, as JSON. The default {@code Content-Type} is {@code application/json}. */
    public RestRequest json(Object value) {
        body = mapper -> Json.encode(mapper, value);
        headers.putIfAbsent("Content-Type", "application/json");
        return this;
    }

    /**
     * States that the request is safe to repeat, even if it has been applied. A GET always is. So is a query, and a
     * write with an {@code Idempotency-Key} header on a route that takes one.
     */
    public RestRequest idempotent() {
        isIdempotent = true;
        return this;
    }

    /**
     * Sets how long one node may take. The default is the call's whole time, or for an idempotent request 2 seconds,
     * which double after each timeout.
     */
    public RestRequest attemptTimeout(Duration limit) {
        attemptTimeout = Deadline.positive(limit, "a timeout");
        return this;
    }

    RestResponse send(Source source, Call call) {
        Request request = new Request(method, route).untimed().allowingStale();
        if (body != null) {
            request.value(body.apply(source.mapper()));
        }
        parameters.forEach(request::parameter);
        headers.forEach(request::header);
        if (attemptTimeout != null || !isIdempotent) {
            request.attemptMs(attemptTimeout != null ? Deadline.millis(attemptTimeout) : Request.TIMEOUT_MS_MAX);
        }
        return new RestResponse(send(source.cluster(), call, request, isIdempotent), source.mapper());
    }

    /** Sends a request whose outcome the client cannot look up later. */
    static Reply send(Cluster cluster, Call call, Request request, boolean isIdempotent) {
        if (request.isGet()) {
            return call.retry(() -> cluster.attempt(call, request));
        }
        // Without a record, never_applied covers only its own attempt, whose condition an earlier one may have broken.
        boolean hasRecord = request.hasHeader("Idempotency-Key") || request.hasHeader("Krita-Change-Id");
        Write write = new Write(cluster, request);
        while (true) {
            try {
                Reply reply = write.attempt(call, Function.identity());
                if (write.isUncertain() && !coversEarlierAttempts(reply)) {
                    Failure lost = Failure.inconclusive("an earlier attempt has no response");
                    throw new OutcomeUnknownException(lost.toException());
                }
                return reply;
            } catch (NotAppliedException e) {
                try {
                    if (write.isUncertain() && !isIdempotent) {
                        throw e;
                    }
                    call.backOff(e);
                } catch (NotAppliedException last) {
                    boolean isDecided = !write.isUncertain() || (hasRecord && last.isRecorded());
                    throw isDecided ? last : new OutcomeUnknownException(last);
                }
            }
        }
    }

    /** False for a busy lease, and for a batch with an error that no shard has recorded. */
    private static boolean coversEarlierAttempts(Reply reply) {
        for (JsonNode result : Json.parse(reply.body()).path("results")) {
            if (result.path("error").has("name")) {
                Failure failure = Failure.parse(result.get("error"), reply.status());
                if (failure.outcome() != Outcome.NEVER_APPLIED && failure.code() != ErrorCode.NOT_FOUND) {
                    return false;
                }
            }
        }
        return reply.status() != 409;
    }
}
