package io.krita.client;

/** The condition of a write did not hold. Read the key again, then decide. */
public final class ConditionFailedException extends NotAppliedException {
    private static final long serialVersionUID = 1L;

    ConditionFailedException(Failure failure, Throwable cause) {
        super(failure, cause);
    }

    /** Returns the key's version, which is 0 if the key does not exist. */
    public long currentVersion() {
        return failure().details().path("current_version").asLong();
    }
}
