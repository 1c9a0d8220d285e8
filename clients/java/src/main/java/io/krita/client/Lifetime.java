package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.function.Supplier;

/** Ends a client's waits, watches, locks and workers when the client is closed. */
final class Lifetime {
    private static final long CLOSE_MS_MAX = 2000;

    private final CountDownLatch closed = new CountDownLatch(1);
    private final Set<Runnable> hooks = ConcurrentHashMap.newKeySet();
    /** The waits and releases in progress. Guarded by {@code this}. */
    private int active;

    boolean isClosed() {
        return closed.getCount() == 0;
    }

    void requireOpen() {
        if (isClosed()) {
            throw Failure.closed().toException();
        }
    }

    /** Registers a hook, which must not block. It runs at once if the client is already closed. */
    void onClose(Runnable hook) {
        hooks.add(hook);
        if (isClosed()) {
            runOnce(hook);
        }
    }

    void forget(Runnable hook) {
        hooks.remove(hook);
    }

    /** Sleeps, but fails as soon as the client is closed. */
    void sleep(long ms) throws InterruptedException {
        if (closed.await(ms, MILLISECONDS)) {
            throw Failure.closed().toException();
        }
    }

    /** Runs a public call that waits for an event, and reports an interrupt as Java's blocking methods do. */
    <T> T runWait(Supplier<T> body) throws InterruptedException {
        count(1);
        try {
            return body.get();
        } catch (NotAppliedException e) {
            if (Thread.interrupted()) {
                throw (InterruptedException) new InterruptedException().initCause(e);
            }
            throw e;
        } finally {
            count(-1);
        }
    }

    /** Releases something in the background. A failure is harmless, because what it releases also expires. */
    CompletableFuture<Void> cleanUp(Runnable release) {
        count(1);
        return CompletableFuture.runAsync(() -> {
            try {
                release.run();
            } catch (KritaException e) {
                Background.LOG.log(Level.DEBUG, "cannot release a resource, which will expire", e);
            } finally {
                count(-1);
            }
        }, Background.POOL);
    }

    /** Waits briefly for the releases, because the process may exit next. */
    void close() {
        closed.countDown();
        hooks.forEach(this::runOnce);
        try {
            awaitIdle(Deadline.afterMs(CLOSE_MS_MAX));
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    private void runOnce(Runnable hook) {
        if (hooks.remove(hook)) {
            hook.run();
        }
    }

    private synchronized void awaitIdle(Deadline deadline) throws InterruptedException {
        while (active > 0 && !deadline.hasPassed()) {
            MILLISECONDS.timedWait(this, deadline.remainingMs());
        }
    }

    private synchronized void count(int change) {
        active += change;
        notifyAll();
    }
}
