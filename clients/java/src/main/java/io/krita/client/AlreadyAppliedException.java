package io.krita.client;

import java.util.Optional;

/** A call with this {@linkplain Options#idempotencyKey idempotency key} has committed, so this one wrote nothing. */
public final class AlreadyAppliedException extends KritaException {
    private static final long serialVersionUID = 1L;

    private AlreadyAppliedException(Failure failure) {
        super(failure, null);
    }

    /** Returns the version of the first commit. */
    public long version() {
        return failure().details().path("current_version").asLong();
    }

    /** Returns the result of the first call as JSON text, such as the sum of an add, if that call has stored one. */
    public Optional<String> resultJson() {
        return Json.text(failure().details(), "result_json");
    }

    /** Inside the client, a node's report is the rejection of one commit. For the caller, the work is done. */
    static void throwIfReported(NotAppliedException rejected) {
        if (rejected.code() == ErrorCode.ALREADY_APPLIED) {
            throw new AlreadyAppliedException(rejected.failure());
        }
    }
}
