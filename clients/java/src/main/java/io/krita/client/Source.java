package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.krita.client.Loop.Pager;
import io.krita.client.Loop.Position;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * The requests that read keys, for clients, snapshots and transactions.
 *
 * @param snapshot the token of the snapshot to read, or null for the current state
 * @param isPerKey whether each key of the current state may be read at another time
 */
record Source(Cluster cluster, ObjectMapper mapper, String snapshot, boolean isPerKey) {
    static final int PAGE_ITEMS_DEFAULT = 1000;
    static final int PAGE_ITEMS_MAX = 10_000;

    private static final int KEYS_PER_REQUEST = 1000;
    /** A node waits 3 s for an unavailable shard. */
    private static final long OPEN_MS = 5000;
    private static final long RESTART_PAUSE_MS = 100;

    Source in(String token) {
        return new Source(cluster, mapper, token, false);
    }

    Source perKey() {
        return new Source(cluster, mapper, snapshot, snapshot == null);
    }

    JsonNode openSnapshot(Call call, Request request) {
        return cluster.fetch(call, request.attemptMs(OPEN_MS));
    }

    /** Repeats a read that has lost its own snapshot, for one timeout after the first loss. */
    <T> T restarting(Supplier<Call> calls, Supplier<T> read) {
        Call sinceLoss = null;
        while (true) {
            try {
                return read.get();
            } catch (NotAppliedException e) {
                if (e.code() != ErrorCode.SNAPSHOT_ENDED || snapshot != null) {
                    throw e;
                }
                sinceLoss = sinceLoss == null ? calls.get() : sinceLoss;
                if (sinceLoss.remainingMs() < RESTART_PAUSE_MS) {
                    throw e;
                }
                sinceLoss.sleep(RESTART_PAUSE_MS);
            }
        }
    }

    Optional<Entry> get(Call call, Bytes key) {
        Request request = Request.ofKey("GET", "kv", key).parameter("snapshot", snapshot);
        return sendGet(call, request).map(reply -> entryOf(key, reply));
    }

    /** Returns the key once it exists, or nothing at the end of the wait. */
    Optional<Entry> await(Bytes key, Deadline end) {
        Call call = cluster.waitCall(end);
        Request request = Request.ofKey("GET", "wait", key).parameter("after_version", 0).pollUntil(end);
        Optional<Reply> found;
        do {
            found = sendGet(call, request).filter(reply -> reply.status() == 200);
        } while (found.isEmpty() && !end.hasPassed());
        return found.map(reply -> entryOf(key, reply));
    }

    /** Reads distinct keys. */
    Map<Bytes, Optional<Entry>> getMany(Call call, List<Bytes> keys) {
        if (isPerKey || snapshot != null || keys.size() <= 1) {
            return getEach(call, keys);
        }
        keys.forEach(Bytes::requireKey);
        try {
            return getTogether(call, keys);
        } catch (NotAppliedException e) {
            // The keys may not fit in one request, or the values in one response.
            if (e.code() != ErrorCode.INVALID_ARGUMENT) {
                throw e;
            }
        }
        Range span = new Range(Collections.min(keys), Collections.max(keys).successor());
        Request open = Request.ofRange("POST", "snapshots", span).parameter("for_keys", true);
        return restarting(() -> call, () -> {
            String token = openSnapshot(call, open).path("snapshot").asText();
            try {
                return in(token).getEach(call, keys);
            } finally {
                cluster.releaseSnapshot(token);
            }
        });
    }

    private Map<Bytes, Optional<Entry>> getEach(Call call, List<Bytes> keys) {
        Map<Bytes, Optional<Entry>> entries = new HashMap<>();
        for (int from = 0; from + 1 < keys.size(); from += KEYS_PER_REQUEST) {
            List<Bytes> chunk = keys.subList(from, Math.min(keys.size(), from + KEYS_PER_REQUEST));
            try {
                call.retry(() -> cluster.attempt(call, batchOfUnread(chunk, entries)));
            } catch (NotAppliedException e) {
                // The values may be too large for one response.
                if (e.code() != ErrorCode.INVALID_ARGUMENT) {
                    throw e;
                }
            }
        }
        // A key without a result is read alone, which retries it or throws its error.
        keys.forEach(key -> entries.computeIfAbsent(key, missing -> get(call, missing)));
        return entries;
    }

    /** Returns a request that adds keys to {@code entries}. If a node sheds any, the attempt counts as rejected. */
    private Request batchOfUnread(List<Bytes> keys, Map<Bytes, Optional<Entry>> entries) {
        List<Bytes> unread = keys.stream().filter(key -> !entries.containsKey(key)).toList();
        Request request = bind(Request.post("batch", Operation.batch(gets(unread))));
        return request.routedBy(unread.get(0)).judgedBy(response -> {
            entries.putAll(resultsOf(unread, response));
            return Json.elements(response, "results").filter(result -> result.has("error"))
                    .map(result -> Failure.parse(result.get("error"), 0)).filter(Failure::isShed).findFirst();
        });
    }

    /** Reads distinct keys atomically. */
    Map<Bytes, Optional<Entry>> getTogether(Call call, List<Bytes> keys) {
        JsonNode response = cluster.fetch(call, Coordinators.batch(cluster, gets(keys)));
        Map<Bytes, Optional<Entry>> entries = resultsOf(keys, response);
        if (entries.size() < keys.size()) {
            throw Failure.inconclusive("the response lacks a confirmed result").toException();
        }
        return entries;
    }

    /** Converts the results of the gets that have succeeded. */
    Map<Bytes, Optional<Entry>> resultsOf(List<Bytes> keys, JsonNode response) {
        Map<Bytes, Optional<Entry>> entries = new HashMap<>();
        for (int index = 0; index < keys.size(); index++) {
            Bytes key = keys.get(index);
            JsonNode result = response.path("results").path(index);
            if (result.has("found") && !result.path("stale").asBoolean()) {
                boolean exists = result.get("found").asBoolean();
                entries.put(key, exists ? Optional.of(entryOf(key, result)) : Optional.empty());
            }
        }
        return entries;
    }

    Pager scanner(Supplier<Call> calls, Range range, Options options) {
        return at -> fetchPage(calls.get(), at, Request.ofRange("GET", "scan", range).options(options)
                .parameter("cursor", at.cursor()).parameter("limit", at.items()));
    }

    Pager querier(Supplier<Call> calls, ObjectNode selection, Options options) {
        ObjectNode body = selection.put("value_format", "bytes").setAll(options.toJson());
        return at ->
                fetchPage(calls.get(), at, post("query", body.put("cursor", at.cursor()).put("limit", at.items())));
    }

    /** A count's cursor contains its snapshot. */
    Pager counter(Supplier<Call> calls, ObjectNode selection) {
        ObjectNode body = selection.put("count", true);
        return at -> cluster.fetch(calls.get(), bind(post("query", body.put("cursor", at.cursor()))));
    }

    /** There is one page. Another attempt would start from the beginning, so the first gets all the time. */
    Pager aggregator(Supplier<Call> calls, ObjectNode body) {
        return at -> cluster.fetch(calls.get(), bind(post("aggregate", body)).attemptMs(Request.TIMEOUT_MS_MAX));
    }

    /** Adds up the counts of all pages. */
    static long count(Pager pager) {
        long total = 0;
        String cursor = null;
        do {
            JsonNode page = pager.fetch(Position.after(cursor));
            total += page.path("count").asLong();
            cursor = page.path("cursor").textValue();
        } while (cursor != null);
        return total;
    }

    Stream<Entry> entries(Loop loop) {
        return loop.stream().map(item -> entryOf(Json.bytes(item, "key").orElseThrow(), item));
    }

    private JsonNode fetchPage(Call call, Position at, Request request) {
        bind(request);
        if (snapshot == null && !isPerKey) {
            request.parameter("snapshot", at.held() == null ? "auto" : at.held());
        }
        // A full last page leaves no snapshot open.
        return cluster.fetch(call, at.isLast() ? request.header("Prefer", "last-page") : request);
    }

    private static Request post(String route, ObjectNode body) {
        return Request.post(route, body).within(Json.bytes(body, "start").orElse(Bytes.EMPTY));
    }

    private Request bind(Request request) {
        return request.parameter("snapshot", snapshot).parameter("consistency", isPerKey ? "per_key" : null);
    }

    private static List<Operation> gets(List<Bytes> keys) {
        return keys.stream().map(key -> Operation.on(Operation.Kind.GET, key)).toList();
    }

    private Optional<Reply> sendGet(Call call, Request request) {
        try {
            return Optional.of(call.retry(() -> cluster.attempt(call, request)));
        } catch (NotAppliedException e) {
            if (e.code() != ErrorCode.NOT_FOUND) {
                throw e;
            }
            return Optional.empty();
        }
    }

    private Entry entryOf(Bytes key, Reply reply) {
        long version = reply.number("ETag");
        if (version == 0) {
            String message = "the response of " + reply.node() + " has no ETag: check the proxy";
            throw Failure.local(ErrorCode.WRONG_CLUSTER, message).toException();
        }
        return new Entry(key, new Bytes(reply.body()), version, reply.number("Krita-Expires-At-Ms"), mapper);
    }

    private Entry entryOf(Bytes key, JsonNode item) {
        return new Entry(key, Json.bytes(item, "value").orElse(null), item.path("version").asLong(),
                item.path("deadline").path("at_ms").asLong(), mapper);
    }
}
