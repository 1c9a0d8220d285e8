package io.krita.client;

import java.util.concurrent.TimeUnit;

/**
 * Estimates the cluster's time. Nodes reject an attempt that arrives after the client has abandoned it, even if they
 * have forgotten its idempotency key by then.
 */
final class LogClock {
    static final String DEADLINE_HEADER = "Krita-Attempt-Deadline";
    private static final String TIME_HEADER = "Krita-Log-Time";

    /** Null until a node has reported its time. */
    private volatile Report last;

    private record Report(long logTimeMs, long receivedNanos) {}

    /** Takes the latest report, not the highest, because the cluster's clocks may have been set back. */
    void learn(Reply reply) {
        long reported = reply.number(TIME_HEADER);
        if (reported > 0) {
            last = new Report(reported, System.nanoTime());
        }
    }

    /** Returns the log time after {@code ms} milliseconds, or 0 if it is unknown. */
    long after(long ms) {
        Report report = last;
        if (report == null) {
            return 0;
        }
        return report.logTimeMs() + TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - report.receivedNanos()) + ms;
    }
}
