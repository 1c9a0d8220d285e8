package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;

/** Holds the attempts that exceed an adaptive limit, so that they cost an overloaded node nothing. */
final class Gate {
    /** What an attempt has shown about its node. It is unknown after a fault or a cancellation. */
    enum Load {
        SERVED, UNKNOWN, OVERLOADED;

        Load worse(Load other) {
            return compareTo(other) < 0 ? other : this;
        }

        static Load of(Failure failure) {
            if (failure.isShed()) {
                return OVERLOADED;
            }
            return failure.retry() ? UNKNOWN : SERVED;
        }
    }

    /** The rule of all clients; see docs/internals/client_rules.md. */
    static final class Limit {
        private static final int MIN = 4;
        private static final double SERVED_PER_REJECTION = 8;
        private static final long OVERLOAD_LASTS_MS = 2000;
        private static final long OVERLOAD_LASTS_NANOS = MILLISECONDS.toNanos(OVERLOAD_LASTS_MS);

        private double attempts = Double.POSITIVE_INFINITY;
        private long rejectedAtNanos;

        /** Returns the limit, which is infinite without a recent rejection. */
        double at(long nowNanos) {
            return nowNanos - rejectedAtNanos < OVERLOAD_LASTS_NANOS ? attempts : Double.POSITIVE_INFINITY;
        }

        /** Records the end of an attempt, which {@code inFlight} still counts. */
        void adapt(Load load, int inFlight, long nowNanos) {
            if (load == Load.OVERLOADED) {
                attempts = Math.max(MIN, Math.min(at(nowNanos), inFlight) - 1);
                rejectedAtNanos = nowNanos;
            } else if (load == Load.SERVED) {
                attempts += 1 / SERVED_PER_REJECTION;
            }
        }
    }

    /** A call that has waited this long yields to newer ones, except for every {@link #STALE_TURN}-th slot. */
    private static final long FRESH_MS_MAX = 250;
    private static final int STALE_TURN = 6;

    private record Waiter(Deadline staleAt, CountDownLatch granted) {}

    private final int slots;
    /** Guarded by {@code this}, like all below. */
    private final Limit limit = new Limit();
    private final Set<Waiter> fresh = new LinkedHashSet<>();
    private final Set<Waiter> stale = new LinkedHashSet<>();
    private int inFlight;
    private int turn;
    /** Runs when the lowered limit ends. Null before the first rejection. */
    private Future<?> expiry;

    Gate(int slots) {
        this.slots = slots;
    }

    /** Takes a slot. If none is free in time, it throws an error that the call has no time to retry. */
    void enter(long patienceMs) {
        Waiter waiter;
        synchronized (this) {
            if (hasSlot()) {
                inFlight++;
                return;
            }
            waiter = new Waiter(Deadline.afterMs(FRESH_MS_MAX), new CountDownLatch(1));
            fresh.add(waiter);
        }
        try {
            if (!waiter.granted().await(patienceMs, MILLISECONDS) && withdraw(waiter)) {
                String message = "the call waited too long behind the client's other calls";
                throw Failure.local(ErrorCode.OVERLOADED, message, Json.object().put("cause", "capacity"))
                        .toException();
            }
        } catch (InterruptedException e) {
            if (!withdraw(waiter)) {
                exit(Load.UNKNOWN);
            }
            throw Failure.interrupted().toException(e);
        }
    }

    /** Frees a slot. */
    synchronized void exit(Load load) {
        limit.adapt(load, inFlight--, System.nanoTime());
        grant();
        if (load == Load.OVERLOADED) {
            // The attempts in flight may all wait for a lock, and then no exit follows the end of the limit.
            if (expiry != null) {
                expiry.cancel(false);
            }
            expiry = Background.schedule(Limit.OVERLOAD_LASTS_MS, this::grant);
        }
    }

    /** Fills the free slots. New calls get most, so that a backlog does not make every call late. */
    private synchronized void grant() {
        while (!fresh.isEmpty() && fresh.iterator().next().staleAt().hasPassed()) {
            stale.add(removeFirst(fresh));
        }
        while (hasSlot() && fresh.size() + stale.size() > 0) {
            turn = (turn + 1) % STALE_TURN;
            inFlight++;
            removeFirst(fresh.isEmpty() || (turn == 0 && !stale.isEmpty()) ? stale : fresh).granted().countDown();
        }
    }

    private boolean hasSlot() {
        return inFlight < (int) Math.min(slots, limit.at(System.nanoTime()));
    }

    /** Returns false if the waiter has got a slot. */
    private synchronized boolean withdraw(Waiter waiter) {
        return fresh.remove(waiter) || stale.remove(waiter);
    }

    private static Waiter removeFirst(Set<Waiter> queue) {
        Waiter first = queue.iterator().next();
        queue.remove(first);
        return first;
    }
}
