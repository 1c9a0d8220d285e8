package io.krita.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.time.Instant;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;

/**
 * The options of calls, meant for static import. An option's type says which calls take it, and a call takes each
 * option at most once.
 *
 * <pre>{@code db.put("session/7", "ann", ifAbsent(), ttl(Duration.ofHours(1)));}</pre>
 */
public final class Options {
    /** Any option. */
    public sealed interface Option {}

    /** An option of a put. */
    public sealed interface ForPut extends Option {}

    /** An option of a delete or a put. */
    public sealed interface ForWrite extends ForPut {}

    /** An option of an add. */
    public sealed interface ForAdd extends Option {}

    /** An option of a put or an add. */
    public sealed interface ForPutOrAdd extends ForPut, ForAdd {}

    /** An option of sending a job. */
    public sealed interface ForSend extends Option {}

    /** An option of a transaction. A single write that is given one becomes a transaction. */
    public sealed interface ForCommit extends ForWrite, ForAdd, ForSend {}

    /** An option of a query. */
    public sealed interface ForQuery extends Option {}

    /** An option of a scan or a query. */
    public sealed interface ForScan extends ForQuery {}

    /** An option of a watch. */
    public sealed interface ForWatch extends Option {}

    /** A field or parameter of the REST API. Only the options of a commit are not sent as they are. */
    private record Setting(String name, Object value) implements ForPutOrAdd, ForCommit, ForScan, ForWatch {}

    private static final String IDEMPOTENCY_KEY = "idempotency_key";
    private static final String FENCE = "fence";
    private static final int IDEMPOTENCY_KEY_BYTES_MAX = 255;

    private final Map<String, Object> values = new LinkedHashMap<>();

    Options(Option... options) {
        for (Option option : options) {
            Setting setting = (Setting) option;
            if (values.put(setting.name(), Objects.requireNonNull(setting.value(), setting.name())) != null) {
                throw new IllegalArgumentException("the option " + setting.name() + " must be given only once");
            }
        }
        if (values.containsKey("ttl") && keepsTtl()) {
            throw new IllegalArgumentException("a put must not have both ttl and keepTtl");
        }
    }

    /** Writes only if the key has this version, and otherwise throws {@link ConditionFailedException}. */
    public static ForWrite ifVersion(long version) {
        return new Setting("if_version", notNegative(version, "a version"));
    }

    /** Writes only if the key does not exist, like {@code ifVersion(0)}. */
    public static ForPut ifAbsent() {
        return ifVersion(0);
    }

    /** Makes the key expire. An add sets the TTL only if it creates the key. */
    public static ForPutOrAdd ttl(Duration ttl) {
        return new Setting("ttl", Json.duration(Deadline.positive(ttl, "a TTL")));
    }

    /** Keeps the key's deadline, which a put otherwise removes. */
    public static ForPut keepTtl() {
        return new Setting("keep_ttl", true);
    }

    /** Throws {@link OutOfBoundsException} if the sum would be less than this. */
    public static ForAdd atLeast(long bound) {
        return new Setting("at_least", bound);
    }

    /** Throws {@link OutOfBoundsException} if the sum would be greater than this. */
    public static ForAdd atMost(long bound) {
        return new Setting("at_most", bound);
    }

    /**
     * Commits at most once for this key of 1 to 255 bytes, across processes and crashes. Further calls throw
     * {@link AlreadyAppliedException}. A call that fails does not use up the key.
     *
     * @see Krita.Builder#idempotencyKeys
     */
    public static ForCommit idempotencyKey(String key) {
        return new Setting(IDEMPOTENCY_KEY, requireIdempotencyKey(key));
    }

    /** Commits only if the lock is still held, and otherwise throws {@link LockLostException}. */
    public static ForCommit fence(DistributedLock lock) {
        return new Setting(FENCE, lock);
    }

    /** Delivers the job no sooner than this after the commit. Until then, it blocks its group. */
    public static ForSend delay(Duration delay) {
        return new Setting("delay", Json.duration(delay));
    }

    /** Schedules the job by the cluster's clock. It joins its group only when it is due. */
    public static ForSend at(Instant time) {
        return new Setting("at_ms", time.toEpochMilli());
    }

    /** Delivers the jobs of a group one at a time, in the order of their commits. */
    public static ForSend group(String group) {
        return new Setting("group", notEmpty(group, "a group"));
    }

    /** Drops the job if an earlier one of its group had this ID within the queue's deduplication window. */
    public static ForSend deduplicationId(String id) {
        return new Setting("deduplication_id", notEmpty(id, "a deduplication ID"));
    }

    /** Reads at most this many entries. Unlike {@code Stream.limit}, it also limits what is fetched. */
    public static ForScan limit(long entries) {
        return new Setting("limit", notNegative(entries, "a limit"));
    }

    /** Reads in descending order. */
    public static ForScan reverse() {
        return new Setting("reverse", true);
    }

    /** Does not fetch the values. */
    public static ForScan keysOnly() {
        return new Setting("keys_only", true);
    }

    /** Sorts by an indexed field instead of by key. */
    public static ForQuery orderBy(String field) {
        return new Setting("order_by", field);
    }

    /** Returns only these fields of each value. */
    public static ForQuery select(String... fields) {
        return new Setting("select", List.of(fields));
    }

    /** Starts with the current state of the range, which ends with one {@link Change.Kind#READY}. */
    public static ForWatch initialState() {
        return new Setting("initial", true);
    }

    /** Resumes after a cursor of a watch of the same range. */
    public static ForWatch after(String cursor) {
        return new Setting("cursor", notEmpty(cursor, "a cursor"));
    }

    /** Delivers a change only if the value matches before or after it. An example is {@code total > 10}. */
    public static ForWatch where(String filter) {
        return new Setting("where", notEmpty(filter, "a filter"));
    }

    Optional<Long> number(String name) {
        return Optional.ofNullable((Long) values.get(name));
    }

    Optional<String> text(String name) {
        return Optional.ofNullable((String) values.get(name));
    }

    Optional<Long> expectedVersion() {
        return number("if_version");
    }

    long entriesMax() {
        return number("limit").orElse(Long.MAX_VALUE);
    }

    boolean keepsTtl() {
        return values.containsKey("keep_ttl");
    }

    boolean hasInitialState() {
        return values.containsKey("initial");
    }

    boolean isReverse() {
        return values.containsKey("reverse");
    }

    boolean isKeysOnly() {
        return values.containsKey("keys_only");
    }

    Optional<String> applicationKey() {
        return text(IDEMPOTENCY_KEY);
    }

    Optional<DistributedLock> fencingLock() {
        return Optional.ofNullable((DistributedLock) values.get(FENCE));
    }

    boolean needsTransaction() {
        return values.containsKey(IDEMPOTENCY_KEY) || values.containsKey(FENCE);
    }

    /** Returns the options that the server evaluates. */
    ObjectNode toJson() {
        ObjectNode json = Json.object();
        values.forEach((name, value) -> {
            if (!name.equals(IDEMPOTENCY_KEY) && !name.equals(FENCE)) {
                json.set(name, Json.MAPPER.valueToTree(value));
            }
        });
        return json;
    }

    static String requireIdempotencyKey(String key) {
        if (key.isEmpty() || Bytes.of(key).size() > IDEMPOTENCY_KEY_BYTES_MAX) {
            throw new IllegalArgumentException("an idempotency key must be 1 to 255 bytes");
        }
        return key;
    }

    static String notEmpty(String text, String what) {
        if (Bytes.of(text).isEmpty()) {
            throw new IllegalArgumentException(what + " must not be empty");
        }
        return text;
    }

    private static long notNegative(long number, String what) {
        if (number < 0) {
            throw new IllegalArgumentException(what + " must not be negative");
        }
        return number;
    }
}
