package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.function.Predicate;

/**
 * A transaction's reads for update. The locks are advisory, because the commit validates versions regardless, so a lost
 * or refused lock costs only another attempt.
 */
final class ReadLocks {
    private static final long LEASE_MS_FIRST = 1000;
    private static final long LEASE_MS_MAX = 6000;
    /** A request outlasts the longest lease, because a new one would lose its place in the queue. */
    private static final long ATTEMPT_MS = LEASE_MS_MAX + 500;
    /** Earlier retries queue anew, so that they take no lock from its holder. Later ones must not starve. */
    private static final int CONFLICTS_BEFORE_PRIORITY = 3;

    private final Source source;
    private final Set<Bytes> heldKeys = new HashSet<>();
    private final Set<Range> heldRanges = new HashSet<>();
    /** The ranges that are locked only for the matches of a filter. */
    private final Set<Range> queryRanges = new HashSet<>();
    private long leaseMs = LEASE_MS_FIRST;
    private int conflicts;
    private String token;
    /** The token of an earlier attempt, whose priority this one inherits. */
    private String previousToken;

    ReadLocks(Source source) {
        this.source = source;
    }

    Optional<String> token() {
        return Optional.ofNullable(token);
    }

    boolean holds(Bytes key) {
        return heldKeys.contains(key);
    }

    /** The end is ignored, because a scan with a limit locks only the part that it has read before. */
    boolean holdsStartOf(Range range) {
        return heldRanges.stream().anyMatch(held -> held.start().equals(range.start()));
    }

    /** Waits for locks, and returns the entries that the node has read under them. */
    Map<Bytes, Optional<Entry>> acquire(Call call, List<Bytes> keys, Predicate<Bytes> isShared, List<Range> ranges) {
        if (keys.isEmpty() && ranges.isEmpty()) {
            return Map.of();
        }
        JsonNode response = send(call, body(keys, isShared, ranges));
        heldKeys.addAll(keys);
        heldRanges.addAll(ranges);
        return source.resultsOf(keys, response);
    }

    /** Blocks the writes that could change the result of a query. */
    void acquireMatches(Call call, Range range, Filter filter) {
        ObjectNode body = Json.object().put("lock_token", token);
        body.putArray("ranges").add(filter.toJson(range));
        send(call, body);
        queryRanges.add(range);
    }

    private JsonNode send(Call call, ObjectNode body) {
        body.put("lease_ms", leaseMs);
        body.put("previous_lock_token", token == null && conflicts >= CONFLICTS_BEFORE_PRIORITY ? previousToken : null);
        Request.Lane lane = token == null ? Request.Lane.LOCKING : Request.Lane.URGENT;
        JsonNode response = source.cluster().fetch(call, request("locks", body).attemptMs(ATTEMPT_MS).in(lane));
        token = Json.text(response, "lock_token").orElse(token);
        // Others wait for a transaction that holds a lock, so its further reads must not queue behind them.
        if (token != null) {
            call.makeUrgent();
        }
        return response;
    }

    /** Records a commit, which has an operation on each key that was read, and so has released those locks. */
    void committed(Set<Bytes> keys) {
        heldKeys.removeAll(keys);
    }

    /** Releases the remaining locks in the background, and prepares for another attempt. */
    void endAttempt() {
        heldRanges.addAll(queryRanges);
        queryRanges.clear();
        if (token != null && heldKeys.size() + heldRanges.size() > 0) {
            source.cluster().release(request("locks/release", body(heldKeys, key -> false, heldRanges)));
        }
        heldKeys.clear();
        heldRanges.clear();
        previousToken = token().orElse(previousToken);
        token = null;
        conflicts++;
        leaseMs = Math.min(LEASE_MS_MAX, 2 * leaseMs);
    }

    private static Request request(String route, ObjectNode body) {
        return Request.post(route, body).routedBy(Json.bytes(body.path("keys").path(0), "key").orElse(null));
    }

    private ObjectNode body(Collection<Bytes> keys, Predicate<Bytes> isShared, Collection<Range> ranges) {
        ObjectNode body = Json.object().put("lock_token", token);
        ArrayNode array = body.putArray("keys");
        keys.forEach(key -> array.add(Json.keyed(key).put("shared", isShared.test(key))));
        body.putArray("ranges").addAll(ranges.stream().map(Range::toJson).toList());
        return body;
    }
}
