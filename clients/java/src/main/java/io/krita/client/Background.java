package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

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

    private static Thread newThread(Runnable task) {
        Thread thread = new Thread(null, task, "krita-" + THREADS.incrementAndGet(), 0, false);
        thread.setDaemon(true);
        return thread;
    }
}
