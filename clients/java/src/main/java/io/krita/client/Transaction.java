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
        reads.fetch(keys.stream().filter(key -> !hasWritten(key) || writes.get(key).needsStored()).toList());
        return keys.stream().map(this::current).toList();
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
        if (range.isEmpty() || given.entriesMax() == 0) {
            return Stream.empty();
        }
        List<Bytes> written = writes.keySet().stream().filter(range::contains).toList();
        // Each write may hide one stored key.
        long wanted = Math.min(given.entriesMax(), Integer.MAX_VALUE) + written.size();
        List<Entry> stored = given.isReverse()
                ? reads.scanLast(range, wanted, given.isKeysOnly())
                : reads.scanFirst(range, wanted, given.isKeysOnly());
        NavigableMap<Bytes, Entry> merged = new TreeMap<>();
        stored.forEach(entry -> merged.put(entry.key(), entry));
        written.forEach(merged::remove);
        getMany(written).stream().flatMap(Optional::stream).forEach(entry -> merged.put(entry.key(), entry));
        return (given.isReverse() ? merged.descendingMap() : merged).values().stream().limit(given.entriesMax());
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
        put(Bytes.of(key), Json.encode(mapper, value), options);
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

    boolean isReadOnly() {
        return writes.isEmpty() && jobOperations.isEmpty();
    }

    Set<Job> acknowledged() {
        return acknowledged;
    }

    /** Returns the operations that apply the writes. It reads the keys whose writes cannot be folded otherwise. */
    List<Operation> writeOperations() {
        Map<Bytes, Operation> blind = new HashMap<>();
        writes.forEach((key, buffered) -> {
            if (!reads.keys().contains(key)) {
                buffered.withoutReading().ifPresent(operation -> blind.put(key, operation));
            }
        });
        reads.fetch(writes.keySet().stream().filter(key -> !blind.containsKey(key)).toList());
        Stream<Operation> onKeys = writes.keySet().stream()
                .map(key -> blind.containsKey(key) ? blind.get(key) : writes.get(key).after(reads.stored(key)));
        return Stream.concat(jobOperations.stream(), onKeys).toList();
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

    private Optional<Entry> current(Bytes key) {
        KeyWrites buffered = writes.get(key);
        if (buffered == null) {
            return reads.stored(key);
        }
        Optional<Entry> stored = buffered.needsStored() ? reads.stored(key) : Optional.empty();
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
