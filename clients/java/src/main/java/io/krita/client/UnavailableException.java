package io.krita.client;

/** The cluster was unreachable, overloaded or full, a key stayed contended, or the client was closed. */
public class UnavailableException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    UnavailableException(Failure failure, Throwable cause) {
        super(failure, cause);
    }
}
