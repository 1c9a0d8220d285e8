package io.krita.client;

import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;

/** The reads that a {@link Krita} client, a {@link Snapshot} and a {@link Transaction} have in common. */
public abstract class KeyReader {
    KeyReader() {}

    /** Returns a key's entry, if the key exists. The read sees every write that has completed before it. */
    public final Optional<Entry> get(String key) {
        return get(Bytes.of(key));
    }

    /** Like {@link #get(String)}, for a binary key. */
    public final Optional<Entry> get(Bytes key) {
        return getMany(List.of(key)).get(0);
    }

    /** Reads any number of keys at one point in time, and returns a result for each. */
    public final List<Optional<Entry>> getMany(String... keys) {
        return getMany(Arrays.stream(keys).map(Bytes::of).toList());
    }

    /** Like {@link #getMany(String...)}, for binary keys. */
    public abstract List<Optional<Entry>> getMany(List<Bytes> keys);

    /** Returns the entries of a range in key order. */
    public abstract Stream<Entry> scan(Range range, Options.ForScan... options);

    /** Returns the entries of a range whose JSON values match a filter. */
    public abstract Stream<Entry> query(Range range, Filter filter, Options.ForQuery... options);

    /** Counts the entries of a range that match a filter. */
    public abstract long count(Range range, Filter filter);

    /**
     * Computes counts, sums, averages, minimums and maximums of the JSON values that match a filter. Returns the groups
     * in the order of their keys. Without {@link Aggregation#groupBy}, there is exactly one.
     */
    public abstract List<Aggregation.Group> aggregate(Range range, Filter filter, Aggregation aggregation);
}
