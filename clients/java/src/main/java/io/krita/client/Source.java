package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collections;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.function.Consumer;
import java.util.function.Supplier;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * The requests that read keys, for clients, snapshots and transactions.
 *
 * @param snapshot the token of the snapshot to read, or null for the current state
 */
record Source(Cluster cluster, ObjectMapper mapper, String snapshot) {
    static final int PAGE_ITEMS_DEFAULT = 1000;
    static final int PAGE_ITEMS_MAX = 10_000;

    private static final int KEYS_PER_REQUEST = 1000;

    /** Fetches one page. The cursor of the first is null. */
    interface Pager {
        JsonNode fetch(String cursor, long items);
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

    /** Reads distinct keys, not atomically. */
    Map<Bytes, Optional<Entry>> getMany(Call call, List<Bytes> keys) {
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
        Request request = Request.post("batch", Operation.batch(gets(unread))).parameter("snapshot", snapshot);
        return request.routedBy(unread.get(0)).judgedBy(response -> {
            entries.putAll(resultsOf(unread, response));
            return Json.elements(response, "results").filter(result -> result.has("error"))
                    .map(result -> Failure.parse(result.get("error"), 0)).filter(Failure::isShed).findFirst();
        });
    }

    /** Reads distinct keys atomically. */
    Map<Bytes, Optional<Entry>> getTogether(Call call, List<Bytes> keys) {
        Map<Bytes, Optional<Entry>> entries = resultsOf(keys, fetch(call, Coordinators.batch(cluster, gets(keys))));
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

    Pager scanner(Supplier<Call> calls, Range range, Options options, long entriesMax) {
        Request request = Request.ofRange("GET", "scan", range).options(options).parameter("snapshot", snapshot);
        if (entriesMax <= PAGE_ITEMS_DEFAULT) {
            request.header("Prefer", "last-page"); // The shards need not keep a view for another.
        }
        return (cursor, items) ->
                cluster.fetch(calls.get(), request.parameter("cursor", cursor).parameter("limit", items));
    }

    Pager querier(Supplier<Call> calls, ObjectNode selection, Options options) {
        ObjectNode body = selection.put("value_format", "bytes").setAll(options.toJson());
        return (cursor, items) -> post(calls.get(), "query", body.put("cursor", cursor).put("limit", items));
    }

    Pager counter(Supplier<Call> calls, ObjectNode selection) {
        return (cursor, items) -> post(calls.get(), "query", selection.put("count", true).put("cursor", cursor));
    }

    /** There is one page. Another attempt would start from the beginning, so the first gets all the time. */
    Pager aggregator(Supplier<Call> calls, ObjectNode body) {
        Request request = Request.post("aggregate", body).within(Json.bytes(body, "start").orElse(Bytes.EMPTY));
        return (cursor, items) -> fetch(calls.get(), request.attemptMs(Request.TIMEOUT_MS_MAX));
    }

    /** Adds up a field of all pages. */
    static long sum(Pager pager, String field) {
        long total = 0;
        String cursor = null;
        do {
            JsonNode page = pager.fetch(cursor, 0);
            total += page.path(field).asLong();
            cursor = page.path("cursor").textValue();
        } while (cursor != null);
        return total;
    }

    /** Returns a stream that fetches a page only when it needs one. */
    Stream<Entry> entries(Pager pager, long limit, int pageItems) {
        return StreamSupport.stream(new Spliterators.AbstractSpliterator<Entry>(Long.MAX_VALUE, Spliterator.ORDERED) {
            private Iterator<JsonNode> items = Collections.emptyIterator();
            private String cursor;
            private long unfetched = limit;

            @Override
            public boolean tryAdvance(Consumer<? super Entry> action) {
                // A page can be empty before the end, because a node bounds its work for each.
                while (!items.hasNext() && unfetched > 0) {
                    JsonNode page = pager.fetch(cursor, Math.min(unfetched, pageItems));
                    items = page.path("items").iterator();
                    cursor = page.path("cursor").textValue();
                    unfetched = cursor == null ? 0 : unfetched - page.path("items").size();
                }
                if (!items.hasNext()) {
                    return false;
                }
                JsonNode item = items.next();
                action.accept(entryOf(Json.bytes(item, "key").orElseThrow(), item));
                return true;
            }
        }, false);
    }

    private JsonNode post(Call call, String route, ObjectNode body) {
        return fetch(call, Request.post(route, body).within(Json.bytes(body, "start").orElse(Bytes.EMPTY)));
    }

    private JsonNode fetch(Call call, Request request) {
        return cluster.fetch(call, request.parameter("snapshot", snapshot));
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
