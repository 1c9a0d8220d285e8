package io.krita.client;

import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.Map;

/**
 * Reports calls to the application.
 *
 * @param listener null if the application has none
 */
record Tracer(CallListener listener) {
    private static final ThreadLocal<Map<String, String>> HEADERS = new ThreadLocal<>();

    interface Body<T, X extends Exception> {
        T run() throws X;
    }

    /** Returns the trace context of the call that this thread is in. */
    static Map<String, String> headers() {
        Map<String, String> headers = HEADERS.get();
        return headers == null ? Map.of() : headers;
    }

    <T, X extends Exception> T trace(String name, Body<T, X> body) throws X {
        if (listener == null) {
            return body.run();
        }
        Map<String, String> headers = new HashMap<>();
        CallListener.End end = start(name, headers);
        // A malformed header must not fail the call.
        headers.entrySet().removeIf(it -> !String.valueOf(it.getKey()).matches("(?i)trace(parent|state)")
                || it.getValue() == null || !it.getValue().matches("[ -~]+"));
        // A transaction's function can make further calls.
        Map<String, String> outer = HEADERS.get();
        HEADERS.set(Map.copyOf(headers));
        Throwable failure = null;
        try {
            return body.run();
        } catch (Exception | Error e) {
            failure = e;
            throw e;
        } finally {
            HEADERS.set(outer);
            finish(end, failure);
        }
    }

    private CallListener.End start(String name, Map<String, String> headers) {
        try {
            return listener.onCall(name, headers);
        } catch (Throwable e) {
            Background.LOG.log(Level.WARNING, "cannot report the start of a call", e);
            return null;
        }
    }

    /** An exception here would make a committed write look failed. */
    private static void finish(CallListener.End end, Throwable failure) {
        try {
            if (end != null) {
                end.accept(failure);
            }
        } catch (Throwable e) {
            Background.LOG.log(Level.WARNING, "cannot report the end of a call", e);
        }
    }
}
