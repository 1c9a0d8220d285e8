package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** The threads that all clients share. They are daemons and end when idle, so nothing has to shut them down. */
final class Background {
    static final System.Logger LOG = System.getLogger(Krita.class.getPackageName());
    static final ExecutorService POOL = Executors.newCachedThreadPool(Background::newThread);

    private static final int CONCURRENT_TASKS_MAX = 64;
    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, Background::newThread);
    private static final AtomicInteger THREADS = new AtomicInteger();

    static {
        TIMER.setRemoveOnCancelPolicy(true);
        TIMER.setKeepAliveTime(1, TimeUnit.MINUTES);
        TIMER.allowCoreThreadTimeOut(true);
    }

    private Background() {}

    /** Runs a task later. It may block without delaying other tasks. */
    static Future<?> schedule(long delayMs, Runnable task) {
        return TIMER.schedule(() -> POOL.execute(task), delayMs, MILLISECONDS);
    }

    /** Runs {@code own} on this thread and the tasks beside it, and waits for them. A failure cancels the rest. */
    static void runBeside(Runnable own, List<Runnable> tasks) {
        List<Future<?>> started = new ArrayList<>();
        try {
            tasks.stream().limit(CONCURRENT_TASKS_MAX).forEach(task -> started.add(POOL.submit(task)));
            own.run();
            for (int index = 0; index < tasks.size(); index++) {
                started.get(index).get();
                if (started.size() < tasks.size()) {
                    started.add(POOL.submit(tasks.get(started.size())));
                }
            }
        } catch (InterruptedException e) {
            throw Failure.interrupted().toException(e);
        } catch (ExecutionException e) {
            throw e.getCause() instanceof RuntimeException cause ? cause : new IllegalStateException(e.getCause());
        } finally {
            started.forEach(task -> task.cancel(true));
        }
    }

    private static Thread newThread(Runnable task) {
        Thread thread = new Thread(null, task, "krita-" + THREADS.incrementAndGet(), 0, false);
        thread.setDaemon(true);
        return thread;
    }
}
