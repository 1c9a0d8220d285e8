package io.krita.client;

/** A transaction conflicted with others until its timeout, and wrote nothing. */
public final class ContentionException extends UnavailableException {
    private static final long serialVersionUID = 1L;

    ContentionException(Failure failure) {
        super(failure, null);
    }
}
