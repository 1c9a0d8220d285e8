package io.krita.client;

import java.util.Arrays;

/** The cause of a {@link KritaException}. Later releases may add codes. */
public enum ErrorCode {
    /** The key or the route does not exist. */
    NOT_FOUND,
    /** The request is invalid or exceeds a limit. */
    INVALID_ARGUMENT,
    /** The address, the cluster name or the CA is wrong. */
    WRONG_CLUSTER,
    /** The token is missing, invalid or expired. */
    UNAUTHENTICATED,
    /** The token lacks a permission, or the cluster is read-only. */
    PERMISSION_DENIED,
    /** See {@link ConditionFailedException}. */
    CONDITION_FAILED,
    /** The shard's leader has changed. */
    NOT_LEADER,
    /** No node or no quorum is reachable. */
    UNAVAILABLE,
    /** A node lacks capacity. */
    OVERLOADED,
    /** A disk or another resource is full. */
    RESOURCE_EXHAUSTED,
    /** The timeout has passed. */
    DEADLINE_EXCEEDED,
    /** See {@link OutcomeUnknownException}. */
    UNKNOWN_OUTCOME,
    /** Stored data has failed its checksum. */
    CORRUPTION,
    /** The node is starting or stopping. */
    NOT_READY,
    /** A bug, or a code that this client does not know. */
    INTERNAL,
    /** A snapshot has ended. The streams of {@link Krita#perKey} need none. */
    SNAPSHOT_ENDED,
    /** See {@link OutOfBoundsException}. */
    OUT_OF_BOUNDS,
    /** A sum does not fit in 64 bits. */
    INTEGER_OVERFLOW,
    /** The value to add to is not an integer. */
    NOT_AN_INTEGER,
    /** The changes after a watch's cursor are no longer stored. */
    HISTORY_GONE,
    /** The value to patch is not JSON. */
    NOT_JSON,
    /** The key has moved to another shard. */
    RANGE_MOVED,
    /** Another key has this value in a unique index. */
    UNIQUE_VIOLATION,
    /** See {@link JobLostException}. */
    JOB_LOST,
    /** The queue has reached its maximum depth. */
    QUEUE_FULL,
    /** The field to increment is not a number. */
    NOT_A_NUMBER,
    /** A prefix has reached its storage quota. */
    QUOTA_EXCEEDED,
    /** The token has exceeded its request rate. */
    RATE_LIMITED,
    /** See {@link LockLostException}. */
    LOCK_LOST,
    /** See {@link AlreadyAppliedException}. */
    ALREADY_APPLIED,
    /** See {@link KeyReusedException}. */
    KEY_REUSED,
    /** The thread was interrupted. Its interrupt status remains set. */
    CANCELED,
    /** The client was closed. */
    CLIENT_CLOSED;

    static ErrorCode named(String name) {
        return Arrays.stream(values()).filter(code -> code.name().equals(name)).findAny().orElse(INTERNAL);
    }
}
