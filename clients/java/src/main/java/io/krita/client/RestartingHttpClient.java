package io.krita.client;

import java.net.http.HttpClient;
import java.util.Arrays;
import java.util.List;
import java.util.function.Predicate;

/**
 * Replaces an {@code HttpClient} whose selector thread has died, as it does if the heap is briefly full. All its later
 * requests would hang or fail. This class observes the thread itself, because failed requests also occur in an outage
 * or an overload, where dropping all connections would do harm.
 */
final class RestartingHttpClient {
    /** Room for the threads that start while they are listed. */
    private static final int NEW_THREADS_MAX = 1024;

    private record Instance(HttpClient client, Predicate<HttpClient> isDead) {}

    private final HttpClient.Builder builder;
    private Instance current;

    RestartingHttpClient(HttpClient.Builder builder) {
        this.builder = builder;
        current = start();
    }

    synchronized HttpClient get() {
        if (current.isDead().test(current.client())) {
            current = start();
        }
        return current.client();
    }

    private Instance start() {
        if (Runtime.version().feature() >= 21) {
            return new Instance(builder.build(), RestartingHttpClient::isTerminated);
        }
        // Earlier versions offer no such test. Taking another client's thread for ours costs only a needless restart.
        List<Thread> earlier = selectorThreads();
        HttpClient client = builder.build();
        List<Thread> started = selectorThreads().stream().filter(thread -> !earlier.contains(thread)).toList();
        return new Instance(client, unused -> started.isEmpty() || !started.stream().allMatch(Thread::isAlive));
    }

    private static boolean isTerminated(HttpClient client) {
        try {
            return (boolean) HttpClient.class.getMethod("isTerminated").invoke(client);
        } catch (ReflectiveOperationException e) {
            throw new IllegalStateException(e);
        }
    }

    /** Lists those in this thread's group, to which a new one belongs. */
    static List<Thread> selectorThreads() {
        Thread[] threads = new Thread[Thread.activeCount() + NEW_THREADS_MAX];
        return Arrays.stream(threads, 0, Thread.enumerate(threads))
                .filter(thread -> thread.getName().endsWith("-SelectorManager")).toList();
    }
}
