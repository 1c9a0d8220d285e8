package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.LongSupplier;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.LongStream;

/**
 * Sends concurrent unconditional puts as plain batches, because an HTTP request costs far more than a put. A put waits
 * only while others are in flight, as in a group commit.
 *
 * <p>One operation can fail others in its batch, so a put that was not applied continues alone and gets its own error.
 * Resending the batch would then apply that put twice. So a batch is resent only while one of its puts is uncertain,
 * and until then, a put leaves it only with a result that the shard has recorded.
 */
final class PutBatcher {
    private static final int REQUESTS_AT_ONCE = 2;
    /** A batch costs a commit on each shard. So one of this size takes all slots, which lets the next one grow. */
    private static final int LARGE_PUTS_MIN = 16;
    private static final int PUTS_MAX = 128;
    private static final int PUT_BYTES_MAX = 4096;
    /** A put that has waited this long starts a further batch, so that slow requests cannot stall all puts. */
    private static final long QUEUEING_MS_MAX = 20;
    /** The longest that a slow shard delays the other puts of its batch. */
    private static final long ATTEMPT_MS = 1000;
    /** With less time, these delays could make a call fail. */
    private static final long REMAINING_MS_MIN = 3000;

    /** {@code version} fails with a {@link KritaException}. */
    record Put(Bytes key, Bytes value, Deadline deadline, CompletableFuture<Long> version, AtomicBoolean isTaken) {
        Put(Bytes key, Bytes value, Deadline deadline) {
            this(key, value, deadline, new CompletableFuture<>(), new AtomicBoolean());
        }

        /** Succeeds only once: for the batch that sends the put, or for the caller that withdraws it. */
        boolean take() {
            return !isTaken.getAndSet(true);
        }
    }

    private final Cluster cluster;
    /** Guarded by {@code this}, like {@link #inFlight}. It is empty while a slot for a request is free. */
    private final Map<Bytes, Put> queue = new LinkedHashMap<>();
    private int inFlight;

    PutBatcher(Cluster cluster) {
        this.cluster = cluster;
    }

    /** Returns the key's new version. {@code alone} sends the put in a request of its own. */
    long put(Call call, Bytes key, Bytes value, LongSupplier alone) {
        call.requireNotCanceled();
        if (key.requireKey().size() + value.size() > PUT_BYTES_MAX || call.remainingMs() < REMAINING_MS_MIN) {
            return alone.getAsLong();
        }
        Put put = new Put(key, value, Deadline.afterMs(call.remainingMs()));
        return switch (admit(put)) {
            case QUEUED -> await(call, put).orElseGet(alone);
            case DUPLICATE -> alone.getAsLong();
            case FIRST -> lead(alone);
        };
    }

    private enum Admission { FIRST, QUEUED, DUPLICATE }

    private synchronized Admission admit(Put put) {
        if (inFlight < REQUESTS_AT_ONCE) {
            inFlight++;
            return Admission.FIRST;
        }
        // A batch cannot contain a key twice.
        if (queue.putIfAbsent(put.key(), put) != null) {
            return Admission.DUPLICATE;
        }
        if (queue.size() == PUTS_MAX) {
            startBatch();
        }
        return Admission.QUEUED;
    }

    private synchronized boolean withdraw(Put put) {
        queue.remove(put.key(), put);
        return put.take();
    }

    private long lead(LongSupplier alone) {
        try {
            return alone.getAsLong();
        } finally {
            requestEnded(1);
        }
    }

    private synchronized void requestEnded(int slots) {
        inFlight -= slots;
        if (inFlight < REQUESTS_AT_ONCE && !queue.isEmpty()) {
            startBatch();
        }
    }

    private synchronized void flush(Put put) {
        if (queue.get(put.key()) == put) {
            startBatch();
        }
    }

    private synchronized void startBatch() {
        List<Put> batch = queue.values().stream().toList();
        int slots = batch.size() >= LARGE_PUTS_MIN ? REQUESTS_AT_ONCE : 1;
        queue.clear();
        Background.POOL.execute(() -> {
            try {
                // One batch goes to each leader.
                CompletableFuture.allOf(batch.stream()
                        .collect(Collectors.groupingBy(put -> cluster.leaderOf(put.key()))).values().stream()
                        .map(puts -> CompletableFuture.runAsync(() -> send(puts), Background.POOL))
                        .toArray(CompletableFuture<?>[]::new)).join();
            } finally {
                requestEnded(slots);
            }
        });
        // This comes last, so that a thread that cannot start leaks no slot. Its puts end at their deadlines.
        inFlight += slots;
    }

    /** Returns nothing if the put was not applied, and must continue alone. */
    private OptionalLong await(Call call, Put put) {
        if (!Background.isDoneWithin(put.version(), QUEUEING_MS_MAX) && !Thread.currentThread().isInterrupted()) {
            flush(put);
        }
        if (!Background.isDoneWithin(put.version(), call.remainingMs()) && withdraw(put)) {
            call.requireNotCanceled();
            throw Failure.timedOut().toException();
        }
        try {
            return OptionalLong.of(resultOf(call, put));
        } catch (NotAppliedException e) {
            if (e.failure().isShed()) {
                call.backOff(e);
            }
            return OptionalLong.empty();
        }
    }

    private static long resultOf(Call call, Put put) {
        if (!Background.isDoneWithin(put.version(), call.remainingMs())) {
            Failure cause = Thread.currentThread().isInterrupted() ? Failure.interrupted() : Failure.timedOut();
            throw new OutcomeUnknownException(cause.toException(), later -> resolve(later, put));
        }
        if (put.version().isCompletedExceptionally()) {
            throw (KritaException) put.version().handle((version, error) -> error).join();
        }
        return put.version().join();
    }

    /** Waits for the batch first, because only its end shows whether it may be resent. */
    private static boolean resolve(Call call, Put put) {
        boolean hasEnded = Background.isDoneWithin(put.version(), call.remainingMs());
        try {
            resultOf(call, put);
            return true;
        } catch (NotAppliedException e) {
            return false;
        } catch (OutcomeUnknownException e) {
            if (!hasEnded) {
                throw e;
            }
            return e.resolve(call);
        }
    }

    /** Completes every put of a batch. Callers can withdraw theirs until the batch has its slot. */
    void send(List<Put> batch) {
        Request request = new Request("POST", "batch").attemptMs(ATTEMPT_MS).routedBy(batch.get(0).key());
        Gate gate = cluster.gateOf(request.in(Request.Lane.WRITE));
        try {
            // The call is urgent, because only an uncertain batch is resent. So it takes its slot here.
            gate.enter(remainingMs(batch).min().orElseThrow() - ATTEMPT_MS);
        } catch (NotAppliedException e) {
            batch.forEach(put -> put.version().completeExceptionally(e.failure().toException()));
            return;
        }
        // The slot covers only the first attempt. Later ones resolve an unknown outcome, and delay no other write.
        AtomicBoolean holdsSlot = new AtomicBoolean(true);
        Consumer<Gate.Load> exit = load -> {
            if (holdsSlot.getAndSet(false)) {
                gate.exit(load);
            }
        };
        try {
            List<Put> taken = batch.stream().filter(Put::take).toList();
            if (!taken.isEmpty()) {
                send(taken, request, exit);
            }
        } finally {
            exit.accept(Gate.Load.UNKNOWN);
        }
    }

    private static LongStream remainingMs(List<Put> batch) {
        return batch.stream().mapToLong(put -> put.deadline().remainingMs());
    }

    private void send(List<Put> batch, Request request, Consumer<Gate.Load> exit) {
        ObjectNode body = Operation.batch(batch.stream().map(put -> Operation.put(put.key(), put.value())).toList());
        request.json(Json.encode(Json.MAPPER, body));
        Write write = new Write(cluster, request, batch.stream().map(Put::key).toList());
        Call call = cluster.urgentCall(Duration.ofMillis(remainingMs(batch).max().orElseThrow()));
        Set<Put> uncertain = new HashSet<>();
        try {
            Map<Put, Failure> failures = call.retry(() -> {
                Gate.Load load = Gate.Load.UNKNOWN;
                try {
                    Map<Put, Failure> failed = attempt(call, write, batch, uncertain);
                    load = failed.values().stream().map(Gate.Load::of).reduce(Gate.Load.SERVED, Gate.Load::worse);
                    return failed;
                } finally {
                    exit.accept(load);
                }
            });
            failures.forEach((put, failure) -> put.version().completeExceptionally(failure.toException()));
        } catch (NotAppliedException e) {
            // Resolving one put resends all, so none of the others is decided either.
            IntStream.range(0, batch.size()).forEach(index -> {
                Predicate<Call> resolver = later -> write.resolve(later, reply -> versionAt(reply.json(), index));
                batch.get(index).version().completeExceptionally(new OutcomeUnknownException(e, resolver));
            });
        }
    }

    /** Returns the puts that were not applied, or throws if any put remains uncertain. */
    private Map<Put, Failure> attempt(Call call, Write write, List<Put> batch, Set<Put> uncertain) {
        AtomicBoolean hasResults = new AtomicBoolean();
        try {
            return write.attempt(call, reply -> {
                JsonNode response = reply.json();
                hasResults.set(true);
                return distribute(reply.node(), response, batch, uncertain);
            });
        } catch (NotAppliedException e) {
            if (!hasResults.get() && Write.leavesDoubt(e.failure())) {
                uncertain.addAll(batch);
            }
            if (!uncertain.isEmpty()) {
                throw e;
            }
            return batch.stream().collect(Collectors.toMap(put -> put, put -> e.failure()));
        }
    }

    /** Completes the puts that a response decides, and then returns or throws like {@link #attempt}. */
    private Map<Put, Failure> distribute(String node, JsonNode response, List<Put> batch, Set<Put> uncertain) {
        Map<Put, Failure> failures = new HashMap<>();
        for (int index = 0; index < batch.size(); index++) {
            Put put = batch.get(index);
            try {
                put.version().complete(versionAt(response, index));
            } catch (NotAppliedException e) {
                failures.put(put, cluster.blame(node, e.failure()));
                if (e.isRecorded()) {
                    put.version().completeExceptionally(e);
                } else if (Write.leavesDoubt(e.failure())) {
                    uncertain.add(put);
                }
            }
        }
        uncertain.removeIf(put -> put.version().isDone());
        if (uncertain.isEmpty()) {
            return failures;
        }
        // The batch continues if another attempt can decide any put.
        Failure failure = uncertain.stream().map(failures::get).max(Comparator.comparing(Failure::retry)).orElseThrow();
        throw failure.toException();
    }

    private static long versionAt(JsonNode response, int index) {
        JsonNode result = response.path("results").path(index);
        if (!result.has("version")) {
            throw Failure.parse(result.path("error"), 0).toException();
        }
        return result.get("version").asLong();
    }
}
