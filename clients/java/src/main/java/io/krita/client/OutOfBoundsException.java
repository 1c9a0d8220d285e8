package io.krita.client;

/** The sum of an add would violate its bound. {@link #key} names the counter. */
public final class OutOfBoundsException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    OutOfBoundsException(Failure failure, Throwable cause) {
        super(failure, cause);
    }
}
