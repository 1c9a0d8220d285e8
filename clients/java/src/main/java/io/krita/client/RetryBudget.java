package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.function.LongSupplier;

/** A token bucket that keeps a client's retries from amplifying overload: five successes earn one retry. */
final class RetryBudget {
    /** The balance is a time, so that it also grows by two retries a second while nothing succeeds. */
    private static final long RETRY_NANOS = MILLISECONDS.toNanos(500);
    private static final long BALANCE_NANOS_MAX = 64 * RETRY_NANOS;

    private final LongSupplier clock;
    private long balanceNanos = BALANCE_NANOS_MAX;
    private long refilledAtNanos;

    RetryBudget(LongSupplier clock) {
        this.clock = clock;
        refilledAtNanos = clock.getAsLong();
    }

    synchronized void recordSuccess() {
        earn(RETRY_NANOS / 5);
    }

    /** Returns a retry that was served, so that a burst drains as fast as the cluster serves it. */
    synchronized void refund() {
        earn(RETRY_NANOS);
    }

    synchronized boolean tryTake() {
        long now = clock.getAsLong();
        earn(now - refilledAtNanos);
        refilledAtNanos = now;
        if (balanceNanos < RETRY_NANOS) {
            return false;
        }
        balanceNanos -= RETRY_NANOS;
        return true;
    }

    private void earn(long nanos) {
        balanceNanos = Math.min(BALANCE_NANOS_MAX, balanceNanos + nanos);
    }
}
