package io.krita.client;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.BiConsumer;
import java.util.function.BooleanSupplier;

/**
 * Runs handlers for the jobs of some queues, on threads that keep the JVM alive. It claims a job only when it can start
 * it, and extends the visibility timeout until the handler ends. Handlers are never interrupted; a long one should
 * check {@link Job#isLost}.
 *
 * <p>A <i>suspect</i> is a job that keeps timing out, and so may be crashing its workers. It runs alone, so that its
 * crash costs no other job an attempt.
 */
public final class Worker implements AutoCloseable {
    /** Processes the jobs of one queue. */
    @FunctionalInterface
    public interface Handler {
        /**
         * Processes a job. Returning acknowledges it, unless the handler has acknowledged or nacked it. Throwing counts
         * as a failed attempt, unless the cause is a full queue, quota or disk, a rate limit, or overload.
         */
        void handle(Job job) throws Exception;
    }

    /** Configures a worker. It is not thread-safe. */
    public static final class Builder {
        private final Krita client;
        private final Map<String, Handler> handlers = new LinkedHashMap<>();
        private int concurrency = 1;
        private Duration visibility = Duration.ofSeconds(30);
        private Duration idleTimeout = Deadline.FOREVER;
        private BiConsumer<Job, Throwable> onError =
                (job, error) -> Background.LOG.log(Level.WARNING, job + " has failed", error);

        Builder(Krita client) {
            this.client = client;
        }

        /** Serves a queue. */
        public Builder handle(JobQueue queue, Handler handler) {
            if (handlers.putIfAbsent(queue.name(), Objects.requireNonNull(handler, "handler")) != null) {
                throw new IllegalArgumentException("the queue " + queue.name() + " must have only one handler");
            }
            return this;
        }

        /** Sets how many jobs of each queue run at a time, up to 1,000. The default is 1. */
        public Builder concurrency(int jobs) {
            concurrency = JobQueue.requireJobCount(jobs, "the concurrency");
            return this;
        }

        /** Sets the time after which the jobs of a crashed worker are delivered again. The default is 30 seconds. */
        public Builder visibility(Duration timeout) {
            visibility = Deadline.positive(timeout, "the visibility timeout");
            return this;
        }

        /** Ends the worker once no job has run or arrived in any of its queues for this long. */
        public Builder idleTimeout(Duration timeout) {
            idleTimeout = Duration.ofMillis(Deadline.millis(timeout));
            return this;
        }

        /** Receives the failures of handlers and acks instead of the log. If it throws, the worker fails. */
        public Builder onError(BiConsumer<Job, Throwable> listener) {
            onError = Objects.requireNonNull(listener, "listener");
            return this;
        }

        /** Starts the worker in the background. */
        public Worker start() {
            if (handlers.isEmpty()) {
                throw new IllegalStateException("a worker must handle at least one queue");
            }
            Worker worker = new Worker(this);
            worker.lifetime.requireOpen();
            worker.supervisor.start();
            return worker;
        }
    }

    /** Jobs may depend on each other, so isolating a suspect waits only this long for a job, or for its timeout. */
    private static final long GRACE_MS_MIN = 30_000;
    /** The shortest poll while jobs run, so that an idle timeout of zero does not spin. */
    private static final long BUSY_POLL_MS_MIN = 250;

    private final Map<JobQueue, Handler> handlers = new LinkedHashMap<>();
    private final int concurrency;
    private final Duration visibility;
    private final Duration idleTimeout;
    private final BiConsumer<Job, Throwable> onError;
    private final Lifetime lifetime;
    private final ExecutorService threads = Executors.newCachedThreadPool(task -> newThread("handler", task));
    private final Thread supervisor = newThread("worker", this::supervise);
    private final ThreadLocal<Boolean> isHandlerThread = ThreadLocal.withInitial(() -> false);
    // The remaining fields are guarded by this.
    /** The running jobs, each with the end of its grace period. */
    private final Map<Delivery, Deadline> running = new HashMap<>();
    /** Null while the worker holds a job. */
    private IdlePeriod idle;
    private Delivery suspect;
    private boolean isStopping;
    private Throwable failure;

    /** A time without jobs. The worker ends once a poll of each queue has begun in it and found nothing. */
    private record IdlePeriod(Deadline end, Set<JobQueue> emptyQueues) {}

    private Worker(Builder builder) {
        builder.handlers.forEach((name, handler) -> handlers.put(builder.client.queue(name), handler));
        concurrency = builder.concurrency;
        visibility = builder.visibility;
        idleTimeout = builder.idleTimeout;
        onError = builder.onError;
        lifetime = builder.client.source().cluster().lifetime();
        jobsChanged();
    }

    /** Claims no more jobs, and returns at once. The running jobs finish and are acknowledged. */
    public synchronized void stop() {
        isStopping = true;
        notifyAll();
    }

    /**
     * Waits until the worker has ended, and all its jobs with it.
     *
     * @throws NotAppliedException if it could not receive, for example without permission
     * @throws IllegalStateException if it has failed for another reason, or if its own handler calls this
     */
    public void await() throws InterruptedException {
        if (isHandlerThread.get()) {
            throw new IllegalStateException("cannot wait for a worker in its own handler: call stop");
        }
        supervisor.join();
        synchronized (this) {
            if (failure != null) {
                throw failure instanceof NotAppliedException error ? error.failure().toException(error)
                        : new IllegalStateException("the worker has failed", failure);
            }
        }
    }

    /** Calls {@link #stop} and {@link #await}. An interrupt ends the wait, and remains set. */
    @Override
    public void close() {
        stop();
        try {
            await();
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    private void supervise() {
        Runnable onClientClose = this::stop;
        lifetime.onClose(onClientClose);
        try {
            do {
                serveAllQueues();
            } while (runSuspect());
            waitUntil(running::isEmpty);
        } catch (InterruptedException | RuntimeException | Error e) {
            fail(e);
        } finally {
            lifetime.forget(onClientClose);
            threads.shutdown();
        }
    }

    /** Claims jobs until the worker stops or receives a suspect. No poll is in flight when this returns. */
    private void serveAllQueues() throws InterruptedException {
        List<Thread> pollers = handlers.keySet().stream().map(it -> newThread("poller", () -> serve(it))).toList();
        try {
            pollers.forEach(Thread::start);
            waitUntil(() -> !isClaiming());
        } finally {
            pollers.forEach(Thread::interrupt);
        }
        for (Thread poller : pollers) {
            poller.join();
        }
    }

    /** Returns whether the worker continues. */
    private synchronized boolean runSuspect() throws InterruptedException {
        if (suspect != null) {
            drain();
            Delivery delivery = suspect;
            suspect = null;
            start(delivery);
            drain();
        }
        return !isStopping;
    }

    private synchronized void drain() throws InterruptedException {
        while (!isStopping) {
            long graceMs = running.values().stream().mapToLong(Deadline::remainingMs).max().orElse(0);
            if (graceMs == 0) {
                return;
            }
            wait(graceMs);
        }
    }

    private void serve(JobQueue queue) {
        try {
            while (isClaiming()) {
                try {
                    poll(queue);
                } catch (OutOfMemoryError e) {
                    // Any task can briefly fill the heap. The poll's jobs return after their visibility timeout.
                    Thread.sleep(BUSY_POLL_MS_MIN);
                }
            }
        } catch (InterruptedException expected) {
            // The supervisor has ended this poller.
        } catch (RuntimeException | Error e) {
            fail(e);
        }
    }

    private void poll(JobQueue queue) throws InterruptedException {
        int slots;
        IdlePeriod period;
        synchronized (this) {
            waitUntil(() -> freeSlots(queue) > 0 && (idle == null || !idle.emptyQueues().contains(queue)));
            slots = freeSlots(queue);
            period = idle;
        }
        long waitMs = period == null ? Math.max(BUSY_POLL_MS_MIN, idleTimeout.toMillis()) : period.end().remainingMs();
        List<Job> jobs;
        try {
            jobs = queue.receiveBatch(slots, visibility, Duration.ofMillis(waitMs));
        } catch (UnavailableException e) {
            // An outage is an error only if it hides whether the worker is idle.
            if (isCurrent(period) && period.end().hasPassed()) {
                throw e;
            }
            Thread.sleep(BUSY_POLL_MS_MIN);
            return;
        }
        if (jobs.isEmpty()) {
            foundEmpty(queue, period);
        }
        for (Job job : jobs) {
            Delivery delivery = new Delivery(job, handlers.get(queue), visibility, onError);
            try {
                accept(delivery, job.isSuspect());
            } catch (OutOfMemoryError e) {
                delivery.finish();
                throw e;
            }
        }
    }

    private synchronized void foundEmpty(JobQueue queue, IdlePeriod period) {
        if (isCurrent(period) && period.emptyQueues().add(queue) && period.emptyQueues().size() == handlers.size()) {
            stop();
        }
    }

    private synchronized void accept(Delivery delivery, boolean isSuspect) {
        if (!isSuspect) {
            start(delivery);
        } else if (suspect != null) {
            execute(delivery, delivery::release);
        } else {
            suspect = delivery;
            jobsChanged();
        }
    }

    private synchronized void start(Delivery delivery) {
        List<Delivery> earlier = running.keySet().stream().filter(delivery::mustFollow).toList();
        execute(delivery, isStopping ? delivery::release : () -> delivery.run(earlier));
    }

    private synchronized void execute(Delivery delivery, Runnable task) {
        Runnable end = () -> ended(delivery);
        threads.execute(() -> {
            try {
                isHandlerThread.set(true);
                task.run();
            } catch (OutOfMemoryError e) {
                // The job could not be reported, so it returns after its visibility timeout.
                delivery.finish();
            } catch (RuntimeException | Error e) {
                fail(e);
            } finally {
                Background.outlastFullHeap(end);
            }
        });
        running.put(delivery, Deadline.afterMs(Math.max(GRACE_MS_MIN, Deadline.millis(visibility))));
        jobsChanged();
    }

    private synchronized void ended(Delivery delivery) {
        running.remove(delivery);
        jobsChanged();
    }

    private synchronized void jobsChanged() {
        boolean isIdle = running.isEmpty() && suspect == null;
        idle = isIdle ? new IdlePeriod(Deadline.after(idleTimeout), new HashSet<>()) : null;
        notifyAll();
    }

    private synchronized void fail(Throwable error) {
        failure = Objects.requireNonNullElse(failure, error);
        stop();
        // The application may never call await.
        Background.LOG.log(Level.ERROR, "the worker stops after an error", error);
    }

    private synchronized boolean isCurrent(IdlePeriod period) {
        return period != null && period == idle;
    }

    private synchronized boolean isClaiming() {
        return !isStopping && suspect == null;
    }

    private synchronized int freeSlots(JobQueue queue) {
        return concurrency - (int) running.keySet().stream().filter(delivery -> delivery.queue() == queue).count();
    }

    private synchronized void waitUntil(BooleanSupplier condition) throws InterruptedException {
        while (!condition.getAsBoolean()) {
            wait();
        }
    }

    private static Thread newThread(String role, Runnable task) {
        Thread thread = new Thread(task, "krita-" + role);
        thread.setDaemon(false);
        return thread;
    }
}
