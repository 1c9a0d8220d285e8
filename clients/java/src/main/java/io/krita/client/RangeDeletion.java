package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.Supplier;

/**
 * The result of a range delete.
 *
 * @param deleted the number of keys and jobs; too low if a request had to be repeated
 * @param sparedQueues the sorted names of the spared queues; may be incomplete if there are more than 16
 * @param sparedLocks the number of spared locks
 */
public record RangeDeletion(long deleted, List<String> sparedQueues, long sparedLocks) {
    private static final String FIRST_CURSOR = "start";

    /** The first request deletes nothing, and its cursor spares all later keys. So every request is safe to repeat. */
    static RangeDeletion run(Cluster cluster, Supplier<Call> calls, Range range, String option) {
        // A prefix of only 0xff bytes has no end.
        if (range.start().isEmpty() || range.end().isEmpty() && !range.equals(Range.prefix(range.start()))) {
            throw Failure.local(ErrorCode.INVALID_ARGUMENT, "a prefix or bound of a range delete must not be empty: "
                    + "to leave a side open, use Range.FIRST_KEY or Range.END_OF_KEYS").toException();
        }
        Request request = Request.ofRange("DELETE", "range", range).parameter(option, true);
        Set<String> queues = new TreeSet<>();
        long keys = 0;
        long locks = 0;
        String cursor = FIRST_CURSOR;
        while (cursor != null) {
            JsonNode page;
            try {
                page = cluster.fetch(calls.get(), request.parameter("cursor", cursor));
            } catch (NotAppliedException e) {
                throw FIRST_CURSOR.equals(cursor) ? e : new OutcomeUnknownException(e);
            }
            keys += page.path("deleted").asLong();
            locks += page.path("spared_locks").asLong();
            Json.elements(page, "spared_queues").map(JsonNode::asText).forEach(queues::add);
            cursor = page.path("cursor").textValue();
        }
        return new RangeDeletion(keys, List.copyOf(queues), locks);
    }
}
