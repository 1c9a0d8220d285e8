package io.krita.client;

import java.util.function.Supplier;

/** Caches the token, and follows its rotation. The empty string stands for no token. */
final class Tokens {
    private final Supplier<String> source;
    private volatile String current;

    Tokens(Supplier<String> source) {
        this.source = source;
        current = load();
    }

    String current() {
        return current;
    }

    /** Returns whether an error has rejected a token that now has a successor. */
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
                error.addSuppressed(e);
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
