package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;

/** The threads that all clients share. They are daemons and end when idle, so nothing has to shut them down. */
final class Background {
    static final System.Logger LOG = System.getLogger(Krita.class.getPackageName());
    static final ExecutorService POOL = Executors.newCachedThreadPool(Background::newThread);

    private static final int CONCURRENT_TASKS_MAX = 64;
    /** The longest that a call's last requests can outlast its deadline. */
    private static final long LATENESS_MS_MAX = 1000;
    private static final long FULL_HEAP_PAUSE_NANOS = MILLISECONDS.toNanos(250);
    private static final int FULL_HEAP_FAILURES_PER_WARNING = 40;
    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, Background::newTimer);
    private static final AtomicInteger THREADS = new AtomicInteger();

    static {
        TIMER.setRemoveOnCancelPolicy(true);
        TIMER.setKeepAliveTime(1, TimeUnit.MINUTES);
        TIMER.allowCoreThreadTimeOut(true);
    }

    private Background() {}

    /** Runs a task later, {@linkplain #outlastFullHeap perhaps repeatedly}. It may block without delaying others. */
    static Future<?> schedule(long delayMs, Runnable task) {
        Runnable start = () -> POOL.execute(() -> outlastFullHeap(task));
        return TIMER.schedule(() -> outlastFullHeap(start), delayMs, MILLISECONDS);
    }

    /**
     * Repeats a step while it fails for lack of memory or threads. Any task of the application can briefly cause that,
     * and no caller would restart the background work. The step must be safe to repeat after failing anywhere.
     */
    static void outlastFullHeap(Runnable step) {
        for (int failures = 1; ; failures++) {
            try {
                if (failures % FULL_HEAP_FAILURES_PER_WARNING == 0) {
                    LOG.log(Level.WARNING, "cannot continue background work: the JVM lacks memory or threads");
                }
                step.run();
                return;
            } catch (OutOfMemoryError e) {
                LockSupport.parkNanos(FULL_HEAP_PAUSE_NANOS);
            }
        }
    }

    /** Waits for a task. An interrupt ends the wait, and remains set. */
    static boolean isDoneWithin(Future<?> task, long ms) {
        try {
            task.get(ms, MILLISECONDS);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        } catch (ExecutionException | TimeoutException expected) {
            // The future's state tells these apart.
        }
        return task.isDone();
    }

    /** Runs {@code own} on this thread and the tasks beside it, and waits for them. A failure cancels the rest. */
    static void runBeside(Call call, Runnable own, List<Runnable> tasks) {
        List<Future<?>> started = new ArrayList<>();
        try {
            tasks.stream().limit(CONCURRENT_TASKS_MAX).forEach(task -> started.add(POOL.submit(task)));
            own.run();
            for (int index = 0; index < tasks.size(); index++) {
                call.await(started.get(index), call.remainingMs() + LATENESS_MS_MAX);
                if (started.size() < tasks.size()) {
                    started.add(POOL.submit(tasks.get(started.size())));
                }
            }
        } catch (InterruptedException e) {
            throw Failure.interrupted().toException(e);
        } catch (TimeoutException e) {
            throw Failure.timedOut().toException(e);
        } catch (ExecutionException e) {
            throw e.getCause() instanceof RuntimeException cause ? cause : new IllegalStateException(e.getCause());
        } finally {
            started.forEach(task -> task.cancel(true));
        }
    }

    /** The executor tries only once to replace a thread that has died, and would then leave its tasks waiting. */
    private static Thread newTimer(Runnable worker) {
        Runnable replace = () -> TIMER.prestartCoreThread();
        return newThread(() -> {
            try {
                worker.run();
            } catch (OutOfMemoryError e) {
                outlastFullHeap(replace);
            }
        });
    }

    private static Thread newThread(Runnable task) {
        Thread thread = new Thread(null, task, "krita-" + THREADS.incrementAndGet(), 0, false);
        thread.setDaemon(true);
        return thread;
    }
}
