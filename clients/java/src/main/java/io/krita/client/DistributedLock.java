package io.krita.client;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/**
 * A lock that has been acquired, and is renewed in the background until it is released or lost. It is not reentrant. A
 * paused process can lose it at any time, so protect writes with {@link Options#fence}, not with {@link #isHeld}.
 */
public final class DistributedLock implements AutoCloseable {
    /** The share of the TTL for which the holder relies on a renewal. The rest allows for clock drift. */
    private static final double VALID_SHARE = 0.9;
    private static final long RETRY_MS = 250;

    private final Lease lease;
    private final long fencingNumber;
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    private final Runnable onClientClose = this::abandon;
    private volatile boolean wasHeldUntilRelease;
    // The remaining fields are guarded by this.
    private Deadline validUntil;
    private Future<?> renewal;
    private Future<?> expiry;
    /** Null while the lock is held. */
    private String endReason;

    private DistributedLock(Lease lease, long fencingNumber) {
        this.lease = lease;
        this.fencingNumber = fencingNumber;
    }

    static DistributedLock hold(Lease lease, long version, Deadline sentAt) {
        DistributedLock lock = new DistributedLock(lease, version);
        lock.extend(sentAt);
        lease.cluster().lifetime().onClose(lock.onClientClose);
        lease.cluster().lifetime().requireOpen();
        return lock;
    }

    /** Returns the lock's key. */
    public Bytes key() {
        return lease.key();
    }

    /** Returns a number above that of every earlier grant. Other systems must reject one below their highest. */
    public long fencingNumber() {
        return fencingNumber;
    }

    /** Returns whether the lock is still held. Once false, it stays false. */
    public synchronized boolean isHeld() {
        if (validUntil.mayHavePassed() && end("no renewal has succeeded in time")) {
            // The cluster may still have the lease, and waiters need not wait for its TTL.
            lease.releaseInBackground(fencingNumber);
        }
        return endReason == null;
    }

    /** Returns a stage that completes when the lock is lost or released. */
    public CompletionStage<Void> onEnd() {
        return ended.minimalCompletionStage();
    }

    /** Releases the lock, and returns whether it was still held. If this fails, the lock expires after its TTL. */
    public boolean release() {
        // A task that was canceled must still release its lock.
        boolean wasInterrupted = Thread.interrupted();
        try {
            if (!isHeld() || !end("it was released")) {
                return false;
            }
            // This stays true if the request fails, which says nothing about the work that the lock protected.
            wasHeldUntilRelease = true;
            wasHeldUntilRelease = lease.cluster().tracer().trace("unlock", () -> lease.release(fencingNumber));
            return wasHeldUntilRelease;
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Releases the lock, and throws {@link LockLostException} if it had been lost. It only logs other failures. */
    @Override
    public void close() {
        try {
            release();
        } catch (KritaException e) {
            Background.LOG.log(Level.WARNING, "cannot release the lock " + key() + ", which will expire", e);
        }
        if (!wasHeldUntilRelease) {
            String message = "the lock " + key() + " was lost; some work may have run without it";
            throw Failure.local(ErrorCode.LOCK_LOST, message).about(key()).toException();
        }
    }

    void requireHeld() {
        if (!isHeld()) {
            throw lost();
        }
    }

    void markLost() {
        end("it has expired, or its key was deleted or overwritten");
    }

    /** Ends the lock, and returns the exception for a transaction that it fences. */
    synchronized NotAppliedException lost() {
        markLost();
        String message = "the lock " + key() + " is not held: " + endReason;
        return Failure.local(ErrorCode.LOCK_LOST, message).about(key()).toException();
    }

    /** The shard counts the TTL from when it applies a request, so a holder that counts from sending it ends first. */
    private synchronized void extend(Deadline sentAt) {
        validUntil = sentAt.plusMs((long) (lease.ttlMs() * VALID_SHARE));
        expiry = Background.schedule(validUntil.remainingMs(), this::isHeld);
        renewal = Background.schedule(sentAt.plusMs(lease.renewalIntervalMs()).remainingMs(), this::renew);
    }

    private void renew() {
        try {
            renewed(lease.renew(lease.cluster().urgentCall(remaining()), fencingNumber));
        } catch (ConditionFailedException e) {
            markLost();
        } catch (KritaException e) {
            Background.LOG.log(Level.DEBUG, "cannot renew a lock", e);
            renewLater();
        }
    }

    private synchronized Duration remaining() {
        return Duration.ofMillis(validUntil.remainingMs());
    }

    private synchronized void renewed(Deadline sentAt) {
        if (isHeld()) {
            expiry.cancel(false);
            extend(sentAt);
        }
    }

    private synchronized void renewLater() {
        if (isHeld()) {
            renewal = Background.schedule(RETRY_MS, this::renew);
        }
    }

    private void abandon() {
        if (end("the client was closed")) {
            lease.releaseInBackground(fencingNumber);
        }
    }

    /** Returns false if the lock had already ended. */
    private synchronized boolean end(String reason) {
        if (endReason != null) {
            return false;
        }
        // The application's callbacks must not run under this monitor. If the heap is full, nothing has changed yet.
        ended.completeAsync(() -> null, Background.POOL);
        endReason = reason;
        renewal.cancel(false);
        expiry.cancel(false);
        lease.cluster().lifetime().forget(onClientClose);
        return true;
    }
}
