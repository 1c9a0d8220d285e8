package io.krita.client;

import java.util.Map;

/**
 * Is told about each call of a client, for traces and metrics. Both of its parts run on the caller's thread. Their
 * exceptions and errors are logged, and do not affect the call.
 *
 * <p>A call includes its retries, and a transaction its reads. A stream makes a call for each page, and a watch only
 * for its start. The renewals of locks and jobs are not reported.
 */
@FunctionalInterface
public interface CallListener {
    /** The end of one call. */
    @FunctionalInterface
    interface End {
        /** Receives the call's exception, or null if it has succeeded. */
        void accept(Throwable error);
    }

    /**
     * Runs at the start of a call, and returns what runs at its end, or null.
     *
     * @param name the kind of call, named after its method, such as {@code put} or {@code transact}
     * @param headers empty. All requests of the call carry the {@code traceparent} and the {@code tracestate} that are
     *     put here, so that the nodes' spans join the trace.
     */
    End onCall(String name, Map<String, String> headers);
}
