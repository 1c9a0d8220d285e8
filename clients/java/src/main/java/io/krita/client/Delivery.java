package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BiConsumer;

/** Follows one job of a {@link Worker} from its claim to its end: extends it, runs it, and reports the result. */
final class Delivery {
    private static final Duration LIMIT_DELAY = Duration.ofSeconds(1);
    private static final long RETRY_MS = 250;
    private static final int EXTENSIONS_PER_TIMEOUT = 3;

    private final Job job;
    private final Worker.Handler handler;
    private final Duration visibility;
    private final BiConsumer<Job, Throwable> onError;
    private final CompletableFuture<Void> finished = new CompletableFuture<>();
    /** Guarded by {@code this}. */
    private Future<?> extension;

    Delivery(Job job, Worker.Handler handler, Duration visibility, BiConsumer<Job, Throwable> onError) {
        this.job = job;
        this.handler = handler;
        this.visibility = visibility;
        this.onError = onError;
        extendAfter(extensionIntervalMs());
    }

    JobQueue queue() {
        return job.queue();
    }

    /** A lost job, or the next of its group, can be delivered while the lost job's handler still runs. */
    boolean mustFollow(Delivery earlier) {
        boolean sharesGroup = job.group().isPresent() && job.group().equals(earlier.job.group());
        return queue() == earlier.queue() && (sharesGroup || job.id().equals(earlier.job.id()));
    }

    void run(List<Delivery> earlier) {
        try {
            earlier.forEach(other -> CompletableFuture.anyOf(other.finished, other.job.givenUp()).join());
            if (!job.isLost()) {
                handle();
            }
        } finally {
            finish();
        }
    }

    /** Returns a job that will not be started. If that fails, it returns after its visibility timeout. */
    void release() {
        finish();
        report(() -> job.release(Duration.ZERO), Duration.ZERO);
    }

    private void handle() {
        try {
            handler.handle(job);
        } catch (Exception | Error e) {
            // Krita's own limits must not turn a good job into a dead letter.
            boolean isLimit = Failure.causes(e).takeWhile(cause -> !(cause instanceof OutcomeUnknownException))
                    .anyMatch(cause -> cause instanceof KritaException error && error.failure().isLimit());
            report(isLimit ? () -> job.release(LIMIT_DELAY) : () -> job.nack(e.toString()), visibility);
            onError.accept(job, e);
            return;
        }
        if (!job.isSettled()) {
            report(job::ack, visibility).ifPresent(error -> onError.accept(job, error));
        }
    }

    /** Sends an ack or a nack, and repeats it for a while during an outage. Returns its final error. */
    private static Optional<KritaException> report(Runnable send, Duration patience) {
        Deadline end = Deadline.after(patience);
        boolean mayBeApplied = false;
        while (true) {
            // An interrupt that the handler has left behind would cancel the report.
            Thread.interrupted();
            try {
                send.run();
                return Optional.empty();
            } catch (JobLostException e) {
                // The cluster also rejects the repetition of a report that was applied.
                return mayBeApplied ? Optional.empty() : Optional.of(e);
            } catch (KritaException e) {
                mayBeApplied |= e instanceof OutcomeUnknownException;
                if (!e.failure().retry() || end.hasPassed()) {
                    return Optional.of(e);
                }
            }
            LockSupport.parkNanos(MILLISECONDS.toNanos(RETRY_MS));
        }
    }

    synchronized void finish() {
        finished.complete(null);
        extension.cancel(false);
    }

    private long extensionIntervalMs() {
        return Deadline.millis(visibility) / EXTENSIONS_PER_TIMEOUT;
    }

    private synchronized void extendAfter(long delayMs) {
        if (!finished.isDone()) {
            extension = Background.schedule(delayMs, this::extend);
        }
    }

    private void extend() {
        // The first attempt may be the one that is applied, so the interval starts now.
        Deadline next = Deadline.afterMs(extensionIntervalMs());
        try {
            job.extend(visibility);
            extendAfter(next.remainingMs());
        } catch (JobLostException expected) {
            // The handler can see this in isLost.
        } catch (KritaException e) {
            Background.LOG.log(Level.DEBUG, "cannot extend a job", e);
            extendAfter(RETRY_MS);
        }
    }
}
