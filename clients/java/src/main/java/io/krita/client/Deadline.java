package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.time.Duration;
import java.util.concurrent.TimeUnit;

/** A time on the monotonic clock, and the same time on the wall clock. */
record Deadline(long nanos, long epochMs) {
    /** Longer than any process runs, and short enough that sums of nanoseconds do not overflow. */
    static final Duration FOREVER = Duration.ofDays(100 * 365);

    static Deadline after(Duration duration) {
        return afterMs(millis(duration));
    }

    static Deadline afterMs(long ms) {
        return new Deadline(System.nanoTime(), System.currentTimeMillis()).plusMs(ms);
    }

    /** Converts an argument. It rounds up, because the servers take 0 to mean their default. */
    static long millis(Duration duration) {
        if (duration.isNegative()) {
            throw new IllegalArgumentException("a duration must not be negative");
        }
        return (duration.compareTo(FOREVER) < 0 ? duration.plusNanos(999_999) : FOREVER).toMillis();
    }

    static Duration positive(Duration duration, String what) {
        if (duration.isNegative() || duration.isZero()) {
            throw new IllegalArgumentException(what + " must be positive");
        }
        return duration;
    }

    Deadline plusMs(long ms) {
        return new Deadline(nanos + MILLISECONDS.toNanos(ms), epochMs + ms);
    }

    long remainingMs() {
        return Math.max(0, TimeUnit.NANOSECONDS.toMillis(nanos - System.nanoTime() + 999_999));
    }

    boolean hasPassed() {
        return remainingMs() == 0;
    }

    /** The check for safety: the monotonic clock stops in a suspended machine, and the wall clock can be set back. */
    boolean mayHavePassed() {
        return hasPassed() || System.currentTimeMillis() >= epochMs;
    }
}
