package io.krita.client;

import java.util.Objects;

/** One part of {@link Transaction#batch(Step...)}. */
public final class Step {
    enum Kind { GET, GET_FOR_UPDATE, GET_UNVALIDATED, SCAN, PATCH, PATCH_OR_CREATE }

    private final Kind kind;
    /** Null for a scan, which alone has a range and options. */
    private final Bytes key;
    private final Object changes;
    private final Range range;
    private final Options options;

    private Step(Kind kind, Bytes key, Object changes, Range range, Options options) {
        this.kind = kind;
        this.key = key;
        this.changes = changes;
        this.range = range;
        this.options = options;
    }

    /** Reads a key. */
    public static Step get(String key) {
        return get(Bytes.of(key));
    }

    /** Like {@link #get(String)}, for a binary key. */
    public static Step get(Bytes key) {
        return new Step(Kind.GET, key.requireKey(), null, null, null);
    }

    /** See {@link Transaction#getForUpdate(String)}. */
    public static Step getForUpdate(String key) {
        return getForUpdate(Bytes.of(key));
    }

    /** Like {@link #getForUpdate(String)}, for a binary key. */
    public static Step getForUpdate(Bytes key) {
        return new Step(Kind.GET_FOR_UPDATE, key.requireKey(), null, null, null);
    }

    /** See {@link Transaction#getUnvalidated(String)}. */
    public static Step getUnvalidated(String key) {
        return getUnvalidated(Bytes.of(key));
    }

    /** Like {@link #getUnvalidated(String)}, for a binary key. */
    public static Step getUnvalidated(Bytes key) {
        return new Step(Kind.GET_UNVALIDATED, key.requireKey(), null, null, null);
    }

    /** Applies an object to a key as a JSON merge patch (RFC 7396). The key must exist, and keeps its deadline. */
    public static Step patch(String key, Object patch) {
        return patch(Bytes.of(key), patch);
    }

    /** Like {@link #patch(String, Object)}, for a binary key. */
    public static Step patch(Bytes key, Object patch) {
        return new Step(Kind.PATCH, key.requireKey(), Objects.requireNonNull(patch), null, null);
    }

    /** Returns this patch, except that it creates a missing key instead of failing its condition. */
    public Step orCreate() {
        return changes == null ? this : new Step(Kind.PATCH_OR_CREATE, key, changes, null, null);
    }

    /** See {@link Transaction#scan}. */
    public static Step scan(Range range, Options.ForScan... options) {
        return new Step(Kind.SCAN, null, null, Objects.requireNonNull(range), new Options(options));
    }

    Kind kind() {
        return kind;
    }

    Bytes key() {
        return key;
    }

    Object changes() {
        return changes;
    }

    Range range() {
        return range;
    }

    Options options() {
        return options;
    }
}
