package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * One attempt of {@link Krita#transact}. Writes are buffered until the commit, and gets and scans see them. Conditions
 * refer to a key as it was before the transaction.
 *
 * <p>Only the function's own thread may use it, and only until the function returns. Any other use throws
 * {@code IllegalStateException} and, if the function is still running, prevents the commit.
 */
public final class Transaction extends KeyReader {
    /** A transaction without a result. */
    @FunctionalInterface
    public interface Action<X extends Exception> {
        /** Runs one attempt. It should have no effects outside the transaction. */
        void run(Transaction transaction) throws X;
    }

    /** A transaction with a result. */
    @FunctionalInterface
    public interface Computation<T, X extends Exception> {
        /** Runs one attempt. It should have no effects outside the transaction. The result may be null. */
        T run(Transaction transaction) throws X;
    }

    private final ReadSet reads;
    private final ObjectMapper mapper;
    private final Thread owner = Thread.currentThread();
    private final Map<Bytes, KeyWrites> writes = new LinkedHashMap<>();
    private final SpreadAdds spreadAdds = new SpreadAdds(writes);
    private final List<Operation> jobOperations = new ArrayList<>();
    private final Set<Job> acknowledged = new HashSet<>();
    private boolean hasEnded;
    private volatile IllegalStateException misuse;
    /** The results of the commit, which start with those of {@link #jobOperations}. */
    private volatile JsonNode results;

    Transaction(ReadSet reads, ObjectMapper mapper) {
        this.reads = reads;
        this.mapper = mapper;
    }

    @Override
    public List<Optional<Entry>> getMany(List<Bytes> keys) {
        requireActive();
        reads.fetch(keys.stream().filter(this::needsStored).toList());
        return keys.stream().map(key -> current(reads, key)).toList();
    }

    /** Waits for a lock on a key, and reads it. On a busy key, this saves the first conflict. */
    public Optional<Entry> getForUpdate(String key) {
        return getForUpdate(Bytes.of(key));
    }

    /** Like {@link #getForUpdate(String)}, for a binary key. */
    public Optional<Entry> getForUpdate(Bytes key) {
        requireActive();
        reads.lockExclusively(List.of(key));
        return get(key);
    }

    /** {@inheritDoc} All entries are fetched at once, and a change to the part that was read causes another attempt. */
    @Override
    public Stream<Entry> scan(Range range, Options.ForScan... options) {
        requireActive();
        Options given = new Options(options);
        return withWrites(range, given, scanner(reads, range, given).get());
    }

    /**
     * Reads a key that the commit neither checks nor locks, so the transaction commits even if the value has changed.
     * Use it for data such as prices, and never to compute the key's next value.
     */
    public Optional<Entry> getUnvalidated(String key) {
        return getUnvalidated(Bytes.of(key));
    }

    /** Like {@link #getUnvalidated(String)}, for a binary key. */
    public Optional<Entry> getUnvalidated(Bytes key) {
        requireActive();
        return readUnvalidated(reads.fork(), key);
    }

    /**
     * Runs steps as if in order, but sends their requests together. Returns the entries of each step: at most one for
     * a get, the range for a scan, and none for a patch. It stops at the first step that fails.
     */
    public List<List<Entry>> batch(Step... steps) {
        return batch(List.of(steps));
    }

    /** Like {@link #batch(Step...)}, for a list. */
    public List<List<Entry>> batch(List<Step> steps) {
        requireActive();
        ReadSet unvalidated = reads.fork();
        Map<Step, List<Entry>> scanned = prefetch(steps, unvalidated);
        List<List<Entry>> entries = new ArrayList<>();
        for (Step step : steps) {
            entries.add(switch (step.kind()) {
                case GET, GET_FOR_UPDATE -> get(step.key()).stream().toList();
                case GET_UNVALIDATED -> readUnvalidated(unvalidated, step.key()).stream().toList();
                case SCAN -> withWrites(step.range(), step.options(), scanned.get(step)).toList();
                case PATCH, PATCH_OR_CREATE -> {
                    patch(step.key(), step.changes(), step.kind());
                    yield List.of();
                }
            });
        }
        return entries;
    }

    /**
     * {@inheritDoc} A change to the result causes another attempt.
     *
     * @throws UnsupportedOperationException if the transaction has written a key in the range
     */
    @Override
    public Stream<Entry> query(Range range, Filter filter, Options.ForQuery... options) {
        requireUnwritten(range);
        return range.isEmpty() ? Stream.empty() : reads.query(range, filter, new Options(options)).stream();
    }

    /**
     * {@inheritDoc} A change to the count causes another attempt.
     *
     * @throws UnsupportedOperationException if the transaction has written a key in the range
     */
    @Override
    public long count(Range range, Filter filter) {
        requireUnwritten(range);
        return range.isEmpty() ? 0 : reads.count(range, filter);
    }

    /**
     * {@inheritDoc} A change to the matches causes another attempt.
     *
     * @throws UnsupportedOperationException if the transaction has written a key in the range
     */
    @Override
    public List<Aggregation.Group> aggregate(Range range, Filter filter, Aggregation aggregation) {
        requireUnwritten(range);
        return reads.aggregate(range, filter, aggregation);
    }

    /** Stores text. */
    public void put(String key, String value, Options.ForPut... options) {
        put(Bytes.of(key), Bytes.of(value), options);
    }

    /** Stores bytes. */
    public void put(Bytes key, Bytes value, Options.ForPut... options) {
        Objects.requireNonNull(value, "value");
        Options given = ofOneWrite(options);
        writesTo(key).put(value, given);
    }

    /** Stores an object as JSON. */
    public void putJson(String key, Object value, Options.ForPut... options) {
        put(Bytes.of(key), Value.replacing(() -> get(key), mapper, value), options);
    }

    /** Deletes a key, if it exists. */
    public void delete(String key, Options.ForWrite... options) {
        delete(Bytes.of(key), options);
    }

    /** Deletes a binary key, if it exists. */
    public void delete(Bytes key, Options.ForWrite... options) {
        Options given = ofOneWrite(options);
        writesTo(key).delete(given);
    }

    /** Adds to a counter. Adds do not conflict with each other, unless the transaction also reads the key. */
    public void add(String key, long delta, Options.ForAdd... options) {
        add(Bytes.of(key), delta, options);
    }

    /** Adds to a counter with a binary key. */
    public void add(Bytes key, long delta, Options.ForAdd... options) {
        Options given = ofOneWrite(options);
        writesTo(key).add(delta, given);
    }

    /**
     * Adds to a spread counter, without bounds. It does not conflict with other adds. Until the commit, scans see the
     * amount in the cell <code>KEY{~own}</code>, which counts as a written key.
     */
    public void addSpread(String key, long delta, Options.ForAdd... options) {
        addSpread(Bytes.of(key), delta, options);
    }

    /** Adds to a spread counter with a binary name. */
    public void addSpread(Bytes key, long delta, Options.ForAdd... options) {
        spreadAdds().add(key, delta, ofOneWrite(options));
    }

    /** Returns the total of a spread counter. It counts as a scan of the cells, so another add causes a retry. */
    public long getTotal(String key) {
        return getTotal(Bytes.of(key));
    }

    /** Like {@link #getTotal(String)}, for a binary name. */
    public long getTotal(Bytes key) {
        return SpreadAdds.total(key, scan(SpreadAdds.cellsOf(key)));
    }

    /** Sends a job if and only if the transaction commits. After the commit, the result supplies the job's ID. */
    public Supplier<String> send(JobQueue queue, String body, Options.ForSend... options) {
        return send(queue, Bytes.of(body), options);
    }

    /** Sends a job with a binary body. */
    public Supplier<String> send(JobQueue queue, Bytes body, Options.ForSend... options) {
        return enqueue(queue, body, ofOneWrite(options));
    }

    /** Sends a job whose body is an object as JSON. */
    public Supplier<String> sendJson(JobQueue queue, Object body, Options.ForSend... options) {
        return send(queue, Json.encode(mapper, body), options);
    }

    /**
     * Completes a job with the commit, so that the transaction's writes happen exactly once for it. If the job is lost,
     * the transaction throws {@link JobLostException}.
     */
    public void ack(Job job) {
        requireActive();
        Operation ack = job.operation(Operation.Kind.ACK, Json.object());
        if (acknowledged.add(job)) {
            jobOperations.add(ack);
        }
    }

    /** Deletes a job or a dead letter with the commit. Returns false if it is in flight or does not exist. */
    public boolean cancel(JobQueue queue, String id) {
        requireActive();
        JsonNode found = reads.fetchJob(queue.request("GET", "/job").parameter("id", Objects.requireNonNull(id)));
        Optional<Operation> cancel = Json.text(found, "handle")
                .map(it -> Operation.onQueue(Operation.Kind.CANCEL, queue.name(), Json.object().put("handle", it)))
                .filter(operation -> !jobOperations.contains(operation));
        cancel.ifPresent(jobOperations::add);
        return cancel.isPresent();
    }

    Supplier<String> enqueue(JobQueue queue, Bytes body, Options options) {
        requireActive();
        int position = jobOperations.size();
        ObjectNode fields = options.toJson().put("value_base64", body.array());
        jobOperations.add(Operation.onQueue(Operation.Kind.SEND, queue.name(), fields));
        return () -> {
            if (results == null) {
                throw new IllegalStateException("cannot return a job's ID before its transaction has committed");
            }
            return results.path(position).path("job_id").asText();
        };
    }

    SpreadAdds spreadAdds() {
        requireActive();
        return spreadAdds;
    }

    KeyWrites writesTo(Bytes key) {
        requireActive();
        return writes.computeIfAbsent(key.requireKey(), KeyWrites::new);
    }

    <T, X extends Exception> T run(Computation<T, X> body) throws X {
        try {
            T result = body.run(this);
            if (misuse != null) {
                throw new IllegalStateException("cannot commit a transaction that another thread has used", misuse);
            }
            return requireFinished(result);
        } finally {
            hasEnded = true;
        }
    }

    boolean hasWritten(Bytes key) {
        return writes.containsKey(key);
    }

    /** Adds the operation {@code once}, which has no buffered key, like those on jobs. */
    void mark(Operation once) {
        jobOperations.add(once);
    }

    boolean isReadOnly() {
        return writes.isEmpty() && jobOperations.isEmpty();
    }

    Set<Job> acknowledged() {
        return acknowledged;
    }

    /** Returns the operations that apply the writes. It reads the keys whose writes cannot be folded otherwise. */
    List<Operation> writeOperations() {
        Map<Bytes, Operation> blind = new HashMap<>();
        List<Bytes> keys = writes.keySet().stream().filter(key -> !spreadAdds.isOwnCell(key)).toList();
        for (Bytes key : keys) {
            if (!reads.keys().contains(key)) {
                writes.get(key).withoutReading().ifPresent(operation -> blind.put(key, operation));
            }
        }
        reads.fetch(keys.stream().filter(key -> !blind.containsKey(key)).toList());
        Stream<Operation> onKeys = keys.stream()
                .map(key -> blind.containsKey(key) ? blind.get(key) : writes.get(key).after(reads.stored(key)));
        return Stream.concat(Stream.concat(jobOperations.stream(), onKeys), spreadAdds.operations()).toList();
    }

    void committed(JsonNode response) {
        results = response.path("results");
    }

    private static <T> T requireFinished(T result) {
        if (result instanceof Future<?> future && !future.isDone()) {
            throw new IllegalStateException("cannot commit a transaction that returns an unfinished future");
        }
        return result;
    }

    /** Reads the keys of steps, and returns the stored entries of each scan. */
    private Map<Step, List<Entry>> prefetch(List<Step> steps, ReadSet unvalidated) {
        List<Step> scans = steps.stream().filter(step -> step.kind() == Step.Kind.SCAN).distinct().toList();
        reads.lockRanges(scans.stream().map(Step::range).filter(range -> !range.isEmpty()).toList());
        List<Bytes> unchecked = keysOf(steps, Step.Kind.GET_UNVALIDATED).filter(this::isUnread).toList();
        List<Runnable> tasks = new ArrayList<>(List.of(() -> unvalidated.fetch(unchecked)));
        List<ReadSet> forks = new ArrayList<>();
        Map<Step, List<Entry>> scanned = new ConcurrentHashMap<>();
        for (Step step : scans) {
            ReadSet fork = reads.fork();
            Supplier<List<Entry>> scanner = scanner(fork, step.range(), step.options());
            forks.add(fork);
            tasks.add(() -> scanned.put(step, scanner.get()));
        }
        List<Bytes> keys = keysOf(steps, Step.Kind.GET, Step.Kind.PATCH, Step.Kind.PATCH_OR_CREATE)
                .filter(this::isUnread).toList();
        reads.prefetch(keys, keysOf(steps, Step.Kind.GET_FOR_UPDATE).toList(), tasks);
        forks.forEach(reads::join);
        return scanned;
    }

    private static Stream<Bytes> keysOf(List<Step> steps, Step.Kind... kinds) {
        return steps.stream().filter(step -> List.of(kinds).contains(step.kind())).map(Step::key);
    }

    /** Returns a read of a range's stored entries, which uses nothing but {@code from}. */
    private Supplier<List<Entry>> scanner(ReadSet from, Range range, Options given) {
        if (range.isEmpty() || given.entriesMax() == 0) {
            return List::of;
        }
        // Each write may hide one stored key.
        long wanted = Math.min(given.entriesMax(), Integer.MAX_VALUE) + writtenIn(range).size();
        return () -> given.isReverse()
                ? from.scanLast(range, wanted, given.isKeysOnly())
                : from.scanFirst(range, wanted, given.isKeysOnly());
    }

    private Stream<Entry> withWrites(Range range, Options given, List<Entry> stored) {
        List<Bytes> written = given.entriesMax() == 0 ? List.of() : writtenIn(range);
        NavigableMap<Bytes, Entry> merged = new TreeMap<>();
        stored.forEach(entry -> merged.put(entry.key(), entry));
        written.forEach(merged::remove);
        getMany(written).stream().flatMap(Optional::stream).forEach(entry -> merged.put(entry.key(), entry));
        return (given.isReverse() ? merged.descendingMap() : merged).values().stream().limit(given.entriesMax());
    }

    private List<Bytes> writtenIn(Range range) {
        return writes.keySet().stream().filter(range::contains).toList();
    }

    private void patch(Bytes key, Object patch, Step.Kind kind) {
        JsonNode changes = Json.parse(Json.encode(mapper, patch).array());
        if (!changes.isObject()) {
            throw new IllegalArgumentException("a patch must be a JSON object; to replace the value, use putJson");
        }
        if (kind == Step.Kind.PATCH && get(key).isEmpty()) {
            String message = "cannot patch " + key + ": it does not exist";
            throw Failure.local(ErrorCode.CONDITION_FAILED, message).about(key).toException();
        }
        JsonNode value = get(key).map(entry -> Json.parse(entry.bytes().array())).orElseGet(Json::object);
        if (value.isMissingNode()) {
            String message = "cannot patch " + key + ": its value is not JSON";
            throw Failure.local(ErrorCode.NOT_JSON, message).about(key).toException();
        }
        put(key, Json.encode(Json.MAPPER, Json.merge(value, changes)), Options.keepTtl());
    }

    private Optional<Entry> readUnvalidated(ReadSet unvalidated, Bytes key) {
        if (!isUnread(key)) {
            return current(reads, key);
        }
        unvalidated.fetch(List.of(key));
        return current(unvalidated, key);
    }

    private boolean needsStored(Bytes key) {
        return !hasWritten(key) || writes.get(key).needsStored();
    }

    private boolean isUnread(Bytes key) {
        return needsStored(key) && !reads.keys().contains(key);
    }

    private Optional<Entry> current(ReadSet from, Bytes key) {
        KeyWrites buffered = writes.get(key);
        if (buffered == null) {
            return from.stored(key);
        }
        Optional<Entry> stored = buffered.needsStored() ? from.stored(key) : Optional.empty();
        return buffered.read(stored).map(value -> new Entry(key, value, 0, 0, mapper));
    }

    private static Options ofOneWrite(Options.Option[] options) {
        Options given = new Options(options);
        if (given.needsTransaction()) {
            throw new IllegalArgumentException("idempotencyKey and fence must be passed to transact, not to a write");
        }
        return given;
    }

    private void requireUnwritten(Range range) {
        requireActive();
        if (writes.keySet().stream().anyMatch(range::contains)) {
            throw new UnsupportedOperationException(
                    "cannot query a range that this transaction has written: query before the write, or use scan");
        }
    }

    private void requireActive() {
        if (Thread.currentThread() != owner || hasEnded) {
            misuse = new IllegalStateException("a transaction must be used inside its function, on the same thread");
            throw misuse;
        }
    }
}
