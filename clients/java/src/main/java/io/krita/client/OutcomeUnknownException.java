package io.krita.client;

import java.util.function.Predicate;

/**
 * A write may have been applied, or may still be, so reading the key does not tell. Call {@link Krita#resolve}, or
 * repeat the call if it has an {@linkplain Options#idempotencyKey idempotency key}.
 */
public final class OutcomeUnknownException extends KritaException {
    private static final long serialVersionUID = 1L;

    /** Holds a token and the written data, which must not leave the process. */
    private final transient Predicate<Call> resolver;

    OutcomeUnknownException(Throwable cause, Predicate<Call> resolver) {
        super(Failure.local(ErrorCode.UNKNOWN_OUTCOME,
                "the write may have been applied: " + cause.getMessage() + "; call resolve to find out"), cause);
        this.resolver = resolver;
    }

    /** For a request that cannot be resolved. */
    OutcomeUnknownException(NotAppliedException cause) {
        super(Failure.local(ErrorCode.UNKNOWN_OUTCOME,
                "the request may have been applied: " + cause.getMessage() + "; repeat it if that is safe"), cause);
        resolver = call -> {
            throw new IllegalArgumentException("cannot resolve a raw request or a change of an index");
        };
    }

    boolean resolve(Call call) {
        if (resolver == null) {
            throw new IllegalArgumentException("cannot resolve an exception that was serialized");
        }
        return resolver.test(call);
    }
}
