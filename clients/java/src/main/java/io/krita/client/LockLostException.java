package io.krita.client;

/** The lock that fences a write has expired or was released, or its key was deleted. */
public final class LockLostException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    LockLostException(Failure failure, Throwable cause) {
        super(failure, cause);
    }
}
