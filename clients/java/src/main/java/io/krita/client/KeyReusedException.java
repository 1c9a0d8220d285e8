package io.krita.client;

/** The {@linkplain Options#idempotencyKey idempotency key} was used for a different request. This one wrote nothing. */
public final class KeyReusedException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    KeyReusedException(String key) {
        super(Failure.local(ErrorCode.KEY_REUSED, "the idempotency key " + key + " names a different request"), null);
    }
}
