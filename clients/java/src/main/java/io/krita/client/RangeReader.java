package io.krita.client;

import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;

/** The reads that a {@link Krita} client and a {@link Snapshot} have in common. Each page has its own timeout. */
public abstract class RangeReader extends KeyReader {
    RangeReader() {}

    @Override
    public final List<Optional<Entry>> getMany(List<Bytes> keys) {
        Map<Bytes, Optional<Entry>> entries = trace(keys.size() == 1 ? "get" : "getMany",
                () -> source().getMany(call(), keys.stream().distinct().toList()));
        return keys.stream().map(entries::get).toList();
    }

    /**
     * {@inheritDoc} Pages are fetched on demand. They show one point in time, or the stream fails with
     * {@link ErrorCode#SNAPSHOT_ENDED}, as after a node's restart; see {@link Krita#perKey}. Close a stream that stops
     * early, or else the nodes retain overwritten data until the stream is garbage-collected.
     */
    @Override
    public final Stream<Entry> scan(Range range, Options.ForScan... options) {
        Options given = new Options(options);
        Loop.Pager pager = source().scanner(this::call, range, given);
        return source().entries(loop("scan", range, pager, null, given.entriesMax()));
    }

    /** {@inheritDoc} Pages are fetched as in a scan. */
    @Override
    public final Stream<Entry> query(Range range, Filter filter, Options.ForQuery... options) {
        Options given = new Options(options);
        Loop.Pager pager = source().querier(this::call, filter.toJson(range), given);
        return source().entries(loop("query", range, pager, null, given.entriesMax()));
    }

    /**
     * Returns the next entries of a scan: as many as {@link Options#limit} states, or else 1,000.
     *
     * @param cursor that of a page with the same range and order, or null or empty for the first page
     */
    public final EntryPage scanPage(Range range, String cursor, Options.ForScan... options) {
        Options given = new Options(options);
        return page("scan", range, source().scanner(this::call, range, given), cursor, given);
    }

    /** Like {@link #scanPage}, for the matches of a filter. */
    public final EntryPage queryPage(Range range, Filter filter, String cursor, Options.ForQuery... options) {
        Options given = new Options(options);
        return page("query", range, source().querier(this::call, filter.toJson(range), given), cursor, given);
    }

    @Override
    public final long count(Range range, Filter filter) {
        Loop.Pager counter = source().counter(this::call, filter.toJson(range));
        return range.isEmpty() ? 0 : trace("count", () -> source().restarting(this::call, () -> Source.count(counter)));
    }

    /** {@inheritDoc} One timeout covers the whole range, so raise it for a large one. */
    @Override
    public final List<Aggregation.Group> aggregate(Range range, Filter filter, Aggregation aggregation) {
        Loop.Pager aggregator = source().aggregator(this::call, aggregation.toJson(range, filter));
        return trace("aggregate", () -> Aggregation.groupsOf(aggregator.fetch(Loop.Position.after(null))));
    }

    abstract Source source();

    abstract Call call();

    final <T, X extends Exception> T trace(String name, Tracer.Body<T, X> body) throws X {
        return source().cluster().tracer().trace(name, body);
    }

    private Loop loop(String name, Range range, Loop.Pager pager, String start, long limit) {
        Loop.Pager traced = position -> trace(name, () -> pager.fetch(position));
        return new Loop(source().cluster(), traced, start, range.isEmpty() ? 0 : limit, Source.PAGE_ITEMS_DEFAULT);
    }

    private EntryPage page(String name, Range range, Loop.Pager pager, String start, Options options) {
        long limit = options.number("limit").orElse((long) Source.PAGE_ITEMS_DEFAULT);
        if (limit == 0) {
            throw new IllegalArgumentException("the limit of a page must be positive");
        }
        return source().restarting(this::call, () -> {
            Loop loop = loop(name, range, pager, start == null || start.isEmpty() ? null : start, limit);
            List<Entry> entries = source().entries(loop).toList();
            return new EntryPage(entries, range.isEmpty() ? Optional.empty() : Optional.ofNullable(loop.cursor()));
        });
    }
}
