package io.krita.client;

import java.time.Duration;
import java.util.Optional;

/**
 * A failed call: a {@link NotAppliedException}, an {@link OutcomeUnknownException} or an
 * {@link AlreadyAppliedException}.
 */
public abstract class KritaException extends RuntimeException {
    private static final long serialVersionUID = 1L;

    private final Failure failure;

    KritaException(Failure failure, Throwable cause) {
        super(failure.message(), cause);
        this.failure = failure;
    }

    /** Returns the cause of the failure. */
    public ErrorCode code() {
        return failure.code();
    }

    /** Returns whether the same call is safe to repeat, and may then succeed. */
    public boolean isRetryable() {
        return failure.retry() && this instanceof NotAppliedException;
    }

    /** Returns how long the cluster asks the caller to wait before a retry, or zero. */
    public Duration retryAfter() {
        return Duration.ofMillis(failure.retryAfterMs());
    }

    /** Returns the key of the operation that has failed, if it is known. */
    public Optional<Bytes> key() {
        return Json.bytes(failure.details(), "key");
    }

    /** Whether the shard has recorded the error, so that it is the outcome of all attempts. */
    boolean isRecorded() {
        return failure.outcome() == Outcome.NEVER_APPLIED;
    }

    Failure failure() {
        return failure;
    }
}
