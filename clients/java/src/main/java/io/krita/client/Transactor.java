package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Predicate;

/**
 * Runs a transaction's function until an attempt commits. The first attempt is optimistic. After a conflict, a
 * transaction that writes queues for locks, and one that only reads uses an atomic read or a snapshot.
 *
 * <p>An attempt's reads may be mutually inconsistent, so the function may fail on a state that never existed. Its
 * exception is therefore thrown only after its reads have been validated. So is a failed bound or condition.
 */
final class Transactor {
    /**
     * A transaction that only reads escapes conflicts through a snapshot. If it times out after fewer than this many,
     * it has spent its time waiting, and the conflicts are a result of that.
     */
    private static final int READER_CONFLICTS_MIN = 8;

    /** For this long after a conflict on a key, transactions lock it from their first attempt. */
    private static final long HOT_MS = 2000;
    private static final int HOT_KEYS_MAX = 1024;
    private static final long PAUSE_MS_MAX = 200;

    /** The attempt must run again. */
    private static final class Conflict extends Exception {
        private static final long serialVersionUID = 1L;

        /** The key, or the start of the range, that has changed. */
        private final transient Optional<Bytes> key;

        Conflict(Optional<Operation> failed) {
            super(null, null, false, false);
            key = failed.map(Operation::key);
        }
    }

    private final Source source;
    /** Oldest first. Guarded by {@code this}. */
    private final Map<Bytes, Deadline> hotUntil = new LinkedHashMap<>();

    Transactor(Source source) {
        this.source = source;
    }

    <T, X extends Exception> T run(Call call, Transaction.Computation<T, X> body, Optional<DistributedLock> fence)
            throws X {
        ReadLocks locks = new ReadLocks(source);
        Attempt previous = null;
        Conflict blamed = null;
        boolean wasDenied = false;
        Call.Kind kind = call.kind();
        for (int conflicts = 0; ; conflicts++) {
            // An attempt's urgency ends with its locks.
            call.restore(kind);
            fence.ifPresent(DistributedLock::requireHeld);
            Attempt attempt = new Attempt(call, locks, fence);
            try {
                if (previous != null) {
                    attempt.avoidConflictOf(previous, conflicts, wasDenied);
                }
                return attempt.run(body);
            } catch (Conflict conflict) {
                conflict.key.filter(attempt.transaction::hasWritten).ifPresent(this::markHot);
                // The next attempt of a reader that has waited fails with the plain timeout.
                boolean hasWaited = attempt.transaction.isReadOnly() && conflicts + 1 < READER_CONFLICTS_MIN;
                blamed = hasWaited ? null : conflict;
                if (call.remainingMs() == 0 && !hasWaited) {
                    throw timedOut(conflict, conflicts + 1);
                }
            } catch (UnavailableException e) {
                throw blamed != null && e.code() == ErrorCode.DEADLINE_EXCEEDED ? timedOut(blamed, conflicts) : e;
            } finally {
                attempt.reads.end();
            }
            previous = attempt;
            wasDenied |= attempt.reads.wasDenied();
            if (wasDenied) {
                // Without locks, only a random delay separates the transactions.
                call.sleep(ThreadLocalRandom.current().nextLong(Math.min(PAUSE_MS_MAX, 5L * (conflicts + 1))));
            }
        }
    }

    private static NotAppliedException timedOut(Conflict conflict, int attempts) {
        String where = conflict.key.map(key -> " at " + key).orElse("");
        Failure failure = Failure.local(ErrorCode.DEADLINE_EXCEEDED,
                "the transaction conflicted" + where + " until its timeout, in " + attempts + " attempts");
        return new ContentionException(conflict.key.map(failure::about).orElse(failure));
    }

    private synchronized boolean isHot(Bytes key) {
        Deadline until = hotUntil.get(key);
        return until != null && !until.hasPassed();
    }

    private synchronized void markHot(Bytes key) {
        hotUntil.remove(key);
        hotUntil.put(key, Deadline.afterMs(HOT_MS));
        if (hotUntil.size() > HOT_KEYS_MAX) {
            hotUntil.remove(hotUntil.keySet().iterator().next());
        }
    }

    /** One run of the function, and its commit. */
    private final class Attempt {
        private final Call call;
        private final ReadLocks locks;
        private final Optional<DistributedLock> fence;
        private final ReadSet reads;
        private final Transaction transaction;

        Attempt(Call call, ReadLocks locks, Optional<DistributedLock> fence) {
            this.call = call;
            this.locks = locks;
            this.fence = fence;
            reads = new ReadSet(source, call, locks, Transactor.this::isHot);
            transaction = new Transaction(reads, source.mapper());
        }

        void avoidConflictOf(Attempt previous, int conflicts, boolean wasDenied) {
            Predicate<Bytes> isWritten = previous.transaction::hasWritten;
            if (previous.transaction.isReadOnly() && fence.isEmpty()) {
                if (!wasDenied && (previous.reads.hasRanges() || conflicts > 2)) {
                    reads.readSnapshot();
                } else {
                    reads.readTogether(previous.reads);
                }
            } else if (wasDenied) {
                // A token can lock only what it may write.
                reads.lockExclusively(previous.reads.keys().stream().filter(isWritten).toList());
            } else {
                reads.lockAll(previous.reads, isWritten, conflicts);
            }
        }

        <T, X extends Exception> T run(Transaction.Computation<T, X> body) throws X, Conflict {
            T result;
            List<Operation> operations;
            try {
                result = transaction.run(body);
                // A commit has one operation per key, so a write to the lock's key must carry the fence's check.
                reads.fetch(fence.map(DistributedLock::key).filter(transaction::hasWritten).stream().toList());
                operations = new ArrayList<>(transaction.writeOperations());
            } catch (Exception | AssertionError e) {
                if (e instanceof KritaException error && error.code() == ErrorCode.SNAPSHOT_ENDED) {
                    throw new Conflict(Optional.empty());
                }
                if (!reads.isConsistent() && mayDependOnData(e)) {
                    validateReads();
                }
                throw e;
            }
            if (operations.isEmpty() && fence.isEmpty() && reads.isConsistent()) {
                return result;
            }
            if (!reads.isCheckable()) {
                throw new Conflict(Optional.empty());
            }
            operations.addAll(reads.checks(transaction::hasWritten));
            fence.flatMap(this::checkOf).ifPresent(operations::add);
            if (!operations.isEmpty()) {
                commit(operations);
            }
            return result;
        }

        /** Returns the check of a lock, unless the commit already checks its key as a read. */
        private Optional<Operation> checkOf(DistributedLock lock) {
            lock.requireHeld();
            if (!reads.keys().contains(lock.key())) {
                return Optional.of(Operation.check(lock.key(), lock.fencingNumber()));
            }
            if (Entry.versionOf(reads.stored(lock.key())) != lock.fencingNumber()) {
                throw lock.lost();
            }
            return Optional.empty();
        }

        private void commit(List<Operation> operations) throws Conflict {
            if (call.remainingMs() == 0) {
                String message = "the transaction reached its timeout before its commit";
                throw Failure.local(ErrorCode.DEADLINE_EXCEEDED, message).toException();
            }
            if (locks.token().isPresent() || !transaction.acknowledged().isEmpty()) {
                call.makeUrgent();
            }
            try {
                transaction.committed(Job.settle(transaction.acknowledged(), () -> send(operations)));
            } catch (NotAppliedException e) {
                throw e.isRecorded() ? explain(e, Operation.failed(operations, e)) : e;
            }
            locks.committed(reads.keys());
            // Writing a lock's key ends its lease.
            fence.filter(lock -> transaction.hasWritten(lock.key())).ifPresent(DistributedLock::markLost);
        }

        /** Returns the caller's exception for a rejected commit, unless another attempt may succeed. */
        private NotAppliedException explain(NotAppliedException error, Optional<Operation> failed) throws Conflict {
            if (error.code() == ErrorCode.ALREADY_APPLIED || error instanceof KeyReusedException) {
                return error;
            }
            if (error instanceof JobLostException) {
                if (failed.filter(it -> it.kind() == Operation.Kind.CANCEL).isPresent()) {
                    throw new Conflict(failed);
                }
                return error;
            }
            if (error instanceof ConditionFailedException) {
                Operation operation = failed.orElseThrow(() -> new Conflict(failed));
                boolean isOnKey = operation.kind() != Operation.Kind.CHECK_RANGE;
                if (isOnKey && fence.filter(lock -> lock.key().equals(operation.key())).isPresent()) {
                    return fence.get().lost();
                }
                if (operation.isCheck() || reads.keys().contains(operation.key())) {
                    throw new Conflict(failed);
                }
            }
            // The commit has seen a later state than the reads, so even a single read must still hold.
            validateReads();
            return failed.filter(Operation::writesKey).map(it -> error.failure().about(it.key()).toException())
                    .orElse(error);
        }

        private void validateReads() throws Conflict {
            List<Operation> checks = reads.checks(key -> false);
            try {
                if (!checks.isEmpty()) {
                    source.cluster().fetch(call, Coordinators.batch(source.cluster(), checks));
                }
            } catch (ConditionFailedException e) {
                throw new Conflict(Operation.failed(checks, e));
            }
        }

        private JsonNode send(List<Operation> operations) {
            // The coordinator's keys are not locked during the commit, so it should have the busiest one, or else the
            // largest value. With a range, they are locked anyway.
            Optional<Bytes> named = operations.stream().filter(it -> it.writesKey() && isHot(it.key())).findFirst()
                    .or(() -> Operation.largestPut(operations)).map(Operation::key);
            Request request = Coordinators.batch(source.cluster(), operations, named, locks.token());
            if (transaction.isReadOnly()) {
                return source.cluster().fetch(call, request);
            }
            return new Write(source.cluster(), request, operations.stream().map(Operation::key).toList()).send(call);
        }
    }

    /** Whether other data might have prevented an exception. An outage or an interrupt says nothing about the data. */
    static boolean mayDependOnData(Throwable error) {
        return !(error instanceof UnavailableException || error instanceof OutcomeUnknownException
                || (error instanceof KritaException failed && failed.code() == ErrorCode.ALREADY_APPLIED)
                || error instanceof InterruptedException || Thread.currentThread().isInterrupted());
    }
}
