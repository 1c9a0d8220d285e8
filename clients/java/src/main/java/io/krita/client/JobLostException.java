package io.krita.client;

/** The job's visibility timeout has passed, or it was already acknowledged or nacked. Drop the job. */
public final class JobLostException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    JobLostException(Failure failure, Throwable cause) {
        super(failure, cause);
    }
}
