package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;
import java.util.stream.Stream;

/** Makes the reads of one attempt of a transaction, and remembers them so that the commit can validate them. */
final class ReadSet {
    private static final int SCANNED_KEYS_MAX = 100_000;
    /** The lock of a query with a filter costs a request to each shard, so the first retry does without it. */
    private static final int CONFLICTS_BEFORE_QUERY_LOCKS = 2;

    private final Call call;
    private final ReadLocks locks;
    private final Map<Bytes, Optional<Entry>> entries = new LinkedHashMap<>();
    /** Entries that were fetched in advance. They count as read only once the function asks for them. */
    private final Map<Bytes, Optional<Entry>> prefetched = new HashMap<>();
    private final List<Range> ranges = new ArrayList<>();
    /** Those of the ranges that queries with a filter have read. */
    private final List<Range> queried = new ArrayList<>();
    private final List<Operation> rangeChecks = new ArrayList<>();
    private Source source;
    private Predicate<Bytes> locksKey;
    private boolean locksRanges;
    private boolean locksQueries;
    private boolean wasDenied;
    /** An upper bound of the points in time at which the attempt has read. */
    private int readTimes;
    /** Shared with the forks. */
    private AtomicInteger scannedKeys = new AtomicInteger();

    ReadSet(Source source, Call call, ReadLocks locks, Predicate<Bytes> isHot) {
        // The commit validates the reads, so a point in time for each would be wasted work.
        this.source = source.perKey();
        this.call = call;
        this.locks = locks;
        locksKey = isHot;
    }

    /** Starts by locking what an earlier attempt has read, and locks every further read. */
    void lockAll(ReadSet earlier, Predicate<Bytes> isWritten, int conflicts) {
        locksKey = key -> true;
        locksRanges = true;
        locksQueries = conflicts >= CONFLICTS_BEFORE_QUERY_LOCKS;
        List<Range> wanted = new ArrayList<>(earlier.ranges);
        earlier.queried.forEach(wanted::remove);
        // A node before release 0.4.0 denies all of these locks for the sake of one.
        wasDenied = !lock(List.copyOf(earlier.keys()), isWritten.negate(), wanted);
    }

    /** Starts with one atomic read of the keys that an earlier attempt has read. */
    void readTogether(ReadSet earlier) {
        locksKey = key -> false;
        if (!earlier.keys().isEmpty()) {
            wasDenied = !ifPermitted(() -> prefetched.putAll(source.getTogether(call, List.copyOf(earlier.keys()))));
            readTimes++;
        }
    }

    /** Starts by opening a snapshot, from which all reads are made. */
    void readSnapshot() {
        wasDenied = !ifPermitted(() -> {
            source = source.in(source.openSnapshot(call, new Request("POST", "snapshots")).path("snapshot").asText());
        });
    }

    /** Returns an empty set for another thread. It takes no locks, and is validated only after {@link #join}. */
    ReadSet fork() {
        ReadSet fork = new ReadSet(source, call.fork(), new ReadLocks(source), key -> false);
        fork.scannedKeys = scannedKeys;
        return fork;
    }

    void join(ReadSet fork) {
        fork.prefetched.forEach(prefetched::putIfAbsent);
        ranges.addAll(fork.ranges);
        rangeChecks.addAll(fork.rangeChecks);
        readTimes += fork.readTimes;
    }

    void end() {
        locks.endAttempt();
        if (isSnapshot()) {
            source.cluster().releaseSnapshot(source.snapshot());
        }
    }

    Set<Bytes> keys() {
        return entries.keySet();
    }

    boolean hasRanges() {
        return !ranges.isEmpty();
    }

    /** Whether the first locks were denied as a whole, or a snapshot was. */
    boolean wasDenied() {
        return wasDenied;
    }

    /** Whether all reads have seen one state. */
    boolean isConsistent() {
        return readTimes <= 1 || isSnapshot();
    }

    /** Whether {@link #checks} covers all reads. The ranges of a snapshot cannot be validated. */
    boolean isCheckable() {
        return !isSnapshot() || ranges.isEmpty();
    }

    /** Returns the operations that validate the ranges, and the keys that are not skipped. */
    List<Operation> checks(Predicate<Bytes> isSkipped) {
        Stream<Operation> keyChecks = keys().stream().filter(isSkipped.negate())
                .map(key -> Operation.check(key, Entry.versionOf(stored(key))));
        return Stream.concat(keyChecks, rangeChecks.stream()).toList();
    }

    /** Returns a key that has been fetched. */
    Optional<Entry> stored(Bytes key) {
        return Objects.requireNonNull(entries.get(key));
    }

    /** Reads keys. The first read of a key stays, so reads are repeatable. */
    void fetch(List<Bytes> keys) {
        lockExclusively(unknown(keys).filter(locksKey).toList());
        List<Bytes> missing = unknown(keys).toList();
        readTimes += missing.size();
        prefetched.putAll(source.getMany(call, missing));
        keys.forEach(key -> entries.putIfAbsent(key, prefetched.get(key)));
    }

    /** Prefetches keys for {@link #fetch}, with one request for all locks, while other reads run. */
    void prefetch(List<Bytes> keys, List<Bytes> forUpdate, List<Runnable> others) {
        List<Bytes> locked = Stream.concat(forUpdate.stream(), unknown(keys).filter(locksKey)).distinct().toList();
        List<Bytes> plain = unknown(keys).filter(Predicate.not(Set.copyOf(locked)::contains)).toList();
        ReadSet fork = fork();
        List<Runnable> tasks = new ArrayList<>(others);
        tasks.add(0, () -> fork.fetch(plain));
        Background.runBeside(call, () -> {
            lockExclusively(locked);
            // A snapshot or a denied lock leaves the keys unread.
            fetch(locked);
        }, tasks);
        join(fork);
    }

    /** Locks ranges before they are read, if this attempt locks all its reads. */
    void lockRanges(List<Range> wanted) {
        if (locksRanges) {
            lock(List.of(), key -> false, wanted.stream().filter(range -> !locks.holdsStartOf(range)).toList());
        }
    }

    void lockExclusively(List<Bytes> keys) {
        lock(keys.stream().filter(key -> !locks.holds(key)).toList(), key -> false, List.of());
    }

    /** Reads a job. That is another point in time, even if there is no such job. */
    JsonNode fetchJob(Request request) {
        readTimes++;
        return source.cluster().fetch(call, request);
    }

    /** Reads the first entries of a range. */
    List<Entry> scanFirst(Range range, long limit, boolean keysOnly) {
        Options options = keysOnly ? new Options(Options.keysOnly()) : new Options();
        lockRanges(List.of(range));
        List<Entry> found = collect(checked(range, source.scanner(() -> call, range, options)), limit);
        if (found.size() == limit) {
            // The next attempt need not lock the rest.
            ranges.set(ranges.size() - 1, new Range(range.start(), found.get(found.size() - 1).key().successor()));
        }
        return found;
    }

    /** Reads the last entries of a range, or more. A reverse page has no check, so it only finds where they start. */
    List<Entry> scanLast(Range range, long limit, boolean keysOnly) {
        if (limit < SCANNED_KEYS_MAX) {
            Options backward = new Options(Options.reverse(), Options.keysOnly());
            List<Entry> last = collect(source.scanner(() -> call, range, backward), limit);
            if (last.size() == limit) {
                Bytes start = last.get(last.size() - 1).key();
                List<Entry> found = new ArrayList<>(scanFirst(new Range(start, range.end()), Long.MAX_VALUE, keysOnly));
                // Keys may have been deleted between the two scans.
                if (found.size() < limit && !start.equals(range.start())) {
                    found.addAll(scanLast(new Range(range.start(), start), limit - found.size(), keysOnly));
                }
                return found;
            }
        }
        return scanFirst(range, Long.MAX_VALUE, keysOnly);
    }

    List<Entry> query(Range range, Filter filter, Options options) {
        Loop.Pager pager = source.querier(() -> call, filter.toJson(range).put("for_check", !isSnapshot()), options);
        return collect(checkedQuery(range, filter, pager), options.entriesMax());
    }

    long count(Range range, Filter filter) {
        Loop.Pager pager = source.counter(() -> call, filter.toJson(range).put("for_check", !isSnapshot()));
        return Source.count(checkedQuery(range, filter, pager));
    }

    List<Aggregation.Group> aggregate(Range range, Filter filter, Aggregation aggregation) {
        Loop.Pager pager =
                source.aggregator(() -> call, aggregation.toJson(range, filter).put("for_check", !isSnapshot()));
        Loop.Pager checked = range.isEmpty() ? pager : checkedQuery(range, filter, pager);
        return Aggregation.groupsOf(checked.fetch(Loop.Position.after(null)));
    }

    private List<Entry> collect(Loop.Pager pager, long limit) {
        return source.entries(new Loop(source.cluster(), pager, null, limit, Source.PAGE_ITEMS_MAX)).toList();
    }

    private Loop.Pager checkedQuery(Range range, Filter filter, Loop.Pager pager) {
        if (Filter.ALL.equals(filter)) {
            lockRanges(List.of(range));
        } else {
            if (locksQueries && !wasDenied) {
                ifPermitted(() -> locks.acquireMatches(call, range, filter));
            }
            queried.add(range);
        }
        return checked(range, pager);
    }

    /** Records that a range is read, and returns a pager that collects the check of each page. */
    private Loop.Pager checked(Range range, Loop.Pager pager) {
        ranges.add(range);
        // Even one page reads its shards at different times.
        readTimes += 2;
        return position -> {
            JsonNode page = pager.fetch(position);
            if (scannedKeys.addAndGet(page.path("items").size()) > SCANNED_KEYS_MAX) {
                String message = "a transaction must read at most " + SCANNED_KEYS_MAX + " keys: use a snapshot";
                throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
            }
            if (page.get("check_range") instanceof ObjectNode check) {
                rangeChecks.add(new Operation(Operation.Kind.CHECK_RANGE, range.start(), check));
            }
            return page;
        };
    }

    private Stream<Bytes> unknown(List<Bytes> keys) {
        return keys.stream().distinct().filter(key -> !prefetched.containsKey(key));
    }

    private boolean isSnapshot() {
        return source.snapshot() != null;
    }

    /** Returns false if all of the locks were denied. That does not keep the attempt from taking others. */
    private boolean lock(List<Bytes> keys, Predicate<Bytes> isShared, List<Range> lockedRanges) {
        // A locked read sees the current state, which a snapshot does not cover.
        if (isSnapshot() || wasDenied) {
            return true;
        }
        readTimes += keys.size();
        return ifPermitted(() -> prefetched.putAll(locks.acquire(call, keys, isShared, lockedRanges)));
    }

    private static boolean ifPermitted(Runnable optimization) {
        try {
            optimization.run();
            return true;
        } catch (NotAppliedException e) {
            if (e.code() != ErrorCode.PERMISSION_DENIED) {
                throw e;
            }
            return false;
        }
    }
}
