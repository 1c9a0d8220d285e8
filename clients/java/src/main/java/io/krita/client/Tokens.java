package io.krita.client;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.Supplier;

/** Caches the token, and follows its rotation. The empty string stands for no token. */
final class Tokens {
    private static final int NAMES_MAX = 64;

    private final Supplier<String> source;
    /** The names of recent tokens, oldest first. It guards itself, because {@code this} is locked during a load. */
    private final Map<String, String> names = new LinkedHashMap<>();
    private volatile String current;

    Tokens(Supplier<String> source) {
        this.source = source;
        current = load();
    }

    String current() {
        return current;
    }

    /** Returns null if no node has reported the name. */
    String nameOf(String token) {
        synchronized (names) {
            return names.get(token);
        }
    }

    void setName(String token, String name) {
        synchronized (names) {
            names.put(token, name);
            if (names.size() > NAMES_MAX) {
                names.remove(names.keySet().iterator().next());
            }
        }
    }

    /**
     * Returns whether an error has rejected a token that now has a successor. A failure of the source counts as an
     * outage, so that watches and workers outlast it.
     */
    boolean replaceAfter(KritaException error, String rejected) {
        if (error.code() != ErrorCode.UNAUTHENTICATED) {
            return false;
        }
        synchronized (this) {
            try {
                // Of the requests that fail together, only the first asks the source.
                if (current.equals(rejected)) {
                    current = load();
                }
            } catch (RuntimeException e) {
                throw Failure.local(ErrorCode.UNAVAILABLE, "cannot load the token: " + e).toException(e);
            }
            return !current.equals(rejected);
        }
    }

    private String load() {
        String token = source.get().strip();
        // The HTTP library's own check would put the secret into its message.
        if (!token.matches("[!-~]*")) {
            throw new IllegalArgumentException("a token must be ASCII text without spaces");
        }
        return token;
    }
}
