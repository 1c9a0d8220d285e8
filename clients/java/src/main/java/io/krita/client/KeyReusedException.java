package io.krita.client;

/** The {@linkplain Options#idempotencyKey idempotency key} was used for a different request. This one wrote nothing. */
public final class KeyReusedException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    KeyReusedException(Failure failure, Throwable cause) {
        super(failure, cause);
    }
}
