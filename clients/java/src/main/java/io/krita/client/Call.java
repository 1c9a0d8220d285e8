package io.krita.client;

import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;

/** One call of the API: its deadline, and the only loop that retries requests. One thread uses it at a time. */
final class Call {
    enum Kind {
        /** Attempts wait at a {@link Gate}, and retries after overload for the retry budget. */
        ORDINARY,
        /** Finishes work that holds a lock or a job, or whose outcome is unknown. It is exempt from both. */
        URGENT,
        /** Waits for an event. It is exempt too, outlasts a lost shard, and ends when the client is closed. */
        WAIT
    }

    private static final long BACKOFF_MS_MIN = 20;
    private static final long BACKOFF_MS_MAX = 500;
    private static final long BUDGET_POLL_MS = 50;
    /** The time reserved for an attempt after overload. A shorter one would often have an unknown outcome. */
    private static final long LAST_ATTEMPT_MS = 1000;
    private static final int DOUBLINGS_MAX = 3;
    /** For this long, a late call may still start requests, so that it can validate the error of a slow function. */
    private static final long OVERTIME_MS = 200;

    private final long timeoutMs;
    private final Deadline deadline;
    private final RetryBudget budget;
    private final Lifetime lifetime;
    private final Map<String, String> traceHeaders = Tracer.headers();
    private Kind kind;
    private long backoffMs = BACKOFF_MS_MIN;
    /** How often the time limit of an attempt has doubled, as a slow link or a busy key needs. */
    private int doublings;
    /** Whether the retry budget has paid for the current attempt. */
    private boolean isBudgeted;
    /** Null until the call needs a request after its deadline. */
    private Deadline overtime;
    /** The last node that may have caused a failure of the current request, or null. */
    private String failedNode;

    Call(Kind kind, long timeoutMs, RetryBudget budget, Lifetime lifetime) {
        this.kind = kind;
        this.timeoutMs = timeoutMs;
        this.budget = budget;
        this.lifetime = lifetime;
        deadline = Deadline.afterMs(timeoutMs);
    }

    /** Returns a call with the same deadline, for another thread. */
    Call fork() {
        requireTime();
        return new Call(kind, remainingMs(), budget, lifetime);
    }

    long remainingMs() {
        return deadline.remainingMs();
    }

    long attemptMs(long firstMs) {
        return firstMs << doublings;
    }

    String failedNode() {
        return failedNode;
    }

    void avoid(String node) {
        failedNode = node;
    }

    Map<String, String> traceHeaders() {
        return traceHeaders;
    }

    boolean isOrdinary() {
        return kind == Kind.ORDINARY;
    }

    /** Returns how much longer overload may delay the next attempt. */
    long patienceMs() {
        return remainingMs() - Math.min(LAST_ATTEMPT_MS, timeoutMs / 2);
    }

    boolean isWait() {
        return kind == Kind.WAIT;
    }

    void makeUrgent() {
        if (kind == Kind.ORDINARY) {
            kind = Kind.URGENT;
        }
    }

    Kind kind() {
        return kind;
    }

    void restore(Kind earlier) {
        kind = earlier;
    }

    void requireNotCanceled() {
        if (Thread.currentThread().isInterrupted()) {
            throw Failure.interrupted().toException();
        }
        if (isWait()) {
            lifetime.requireOpen();
        }
    }

    /** Ends a series of requests that each succeed, but together take too long. */
    void requireTime() {
        if (overtime == null && deadline.hasPassed()) {
            overtime = Deadline.afterMs(OVERTIME_MS);
        } else if (overtime != null && overtime.hasPassed()) {
            throw Failure.timedOut().toException();
        }
    }

    /** Waits for another thread's work, and then cancels it. Closing the client cancels the work of a wait. */
    <T> T await(Future<T> work, long limitMs) throws ExecutionException, InterruptedException, TimeoutException {
        Runnable cancel = () -> work.cancel(true);
        try {
            if (isWait()) {
                lifetime.onClose(cancel);
            }
            return work.get(limitMs, TimeUnit.MILLISECONDS);
        } finally {
            lifetime.forget(cancel);
            cancel.run();
        }
    }

    /** Repeats an attempt until it succeeds, fails permanently, or has no time left. */
    <T> T retry(Supplier<T> attempt) {
        backoffMs = BACKOFF_MS_MIN;
        doublings = 0;
        failedNode = null;
        while (true) {
            try {
                return attempt.get();
            } catch (NotAppliedException e) {
                backOff(e);
            }
        }
    }

    /** Records that a node has served the current attempt. */
    void recordSuccess() {
        budget.recordSuccess();
        if (isBudgeted) {
            budget.refund();
            isBudgeted = false;
        }
    }

    /** Waits before the next attempt, or throws the error if there must be none. */
    void backOff(NotAppliedException error) {
        Failure failure = error.failure();
        boolean needsBudget = failure.isShed() && kind == Kind.ORDINARY;
        double jitter = ThreadLocalRandom.current().nextDouble(0.5);
        long delayMs = (long) Math.max(failure.retryAfterMs() * (1 + jitter), backoffMs * (0.5 + jitter));
        if (!failure.retry() || (failure.isLostShard() && !isWait())) {
            throw error;
        }
        do {
            if (delayMs >= (needsBudget ? patienceMs() : remainingMs() - BACKOFF_MS_MIN)) {
                throw error;
            }
            sleep(delayMs);
            delayMs = BUDGET_POLL_MS;
        } while (needsBudget && !budget.tryTake());
        isBudgeted = needsBudget;
        backoffMs = Math.min(BACKOFF_MS_MAX, 2 * backoffMs);
        if (failure.isContended() || failure.code() == ErrorCode.DEADLINE_EXCEEDED) {
            doublings = Math.min(DOUBLINGS_MAX, doublings + 1);
        }
    }

    void sleep(long ms) {
        try {
            if (isWait()) {
                lifetime.sleep(ms);
            } else {
                Thread.sleep(ms);
            }
        } catch (InterruptedException e) {
            throw Failure.interrupted().toException(e);
        }
    }
}
