package io.krita.client;

import java.util.Optional;

/** A read has failed, or a write was not applied and never will be. */
public class NotAppliedException extends KritaException {
    private static final long serialVersionUID = 1L;

    NotAppliedException(Failure failure, Throwable cause) {
        super(failure, cause);
    }

    /** Returns the name of the index after {@link ErrorCode#UNIQUE_VIOLATION}. */
    public Optional<String> index() {
        return Json.text(failure().details(), "index");
    }

    /** Returns whether the key is a held lock, which only a delete with a condition on its version changes. */
    public boolean isLockHeld() {
        return failure().details().path("lock_held").asBoolean();
    }

    /** Returns whether the cluster is a standby or was demoted, so that writes must go to the primary cluster. */
    public boolean isReadOnly() {
        return failure().details().path("read_only").asBoolean();
    }
}
