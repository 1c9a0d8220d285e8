package io.krita.client;

/** A call with this {@linkplain Options#idempotencyKey idempotency key} has committed, so this one wrote nothing. */
public final class AlreadyAppliedException extends KritaException {
    private static final long serialVersionUID = 1L;

    AlreadyAppliedException(String key) {
        super(Failure.local(ErrorCode.ALREADY_APPLIED, "the idempotency key " + key + " has already committed"), null);
    }
}
