package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.Serializable;
import java.util.Base64;
import java.util.Objects;
import java.util.stream.Stream;

/**
 * The error of one attempt.
 *
 * @param status the HTTP status of the error's own response, or 0
 * @param details the error object of the REST API
 */
record Failure(ErrorCode code, String message, boolean retry, Outcome outcome, int status, ObjectNode details)
        implements Serializable {
    private static final int CAUSES_MAX = 16;

    /** Parses a node's error. */
    static Failure parse(JsonNode error, int status) {
        if (!(error instanceof ObjectNode details)) {
            return inconclusive("the response has neither a result nor an error");
        }
        ErrorCode code = ErrorCode.named(error.path("name").asText());
        String advice = Json.text(error, "action").map(action -> " (" + action + ")").orElse("");
        boolean retry = error.path("retry").asBoolean();
        Outcome outcome = Outcome.named(error.path("outcome").asText());
        return new Failure(code, error.path("message").asText() + advice, retry, outcome, status, details);
    }

    /** Returns an error that the client has found. */
    static Failure local(ErrorCode code, String message) {
        return local(code, message, Json.object());
    }

    static Failure local(ErrorCode code, String message, ObjectNode details) {
        Outcome outcome = switch (code) {
            case CONDITION_FAILED, OUT_OF_BOUNDS, INTEGER_OVERFLOW, NOT_AN_INTEGER, NOT_JSON, UNIQUE_VIOLATION,
                    JOB_LOST, LOCK_LOST -> Outcome.NEVER_APPLIED;
            case UNKNOWN_OUTCOME, INTERNAL -> Outcome.UNKNOWN;
            default -> Outcome.ATTEMPT_NOT_APPLIED;
        };
        boolean retry = switch (code) {
            case UNAVAILABLE, OVERLOADED, DEADLINE_EXCEEDED, UNKNOWN_OUTCOME -> true;
            default -> false;
        };
        return new Failure(code, message, retry, outcome, 0, details);
    }

    /** Returns the error of a request that may have reached a node, but has no usable response. */
    static Failure inconclusive(String message) {
        return local(ErrorCode.UNAVAILABLE, message).afterSending();
    }

    /** Returns the error for an {@code InterruptedException}, and restores the interrupt status. */
    static Failure interrupted() {
        Thread.currentThread().interrupt();
        return local(ErrorCode.CANCELED, "the thread was interrupted");
    }

    static Failure timedOut() {
        return local(ErrorCode.DEADLINE_EXCEEDED, "no response within the timeout");
    }

    static Failure closed() {
        return local(ErrorCode.CLIENT_CLOSED, "the client is closed");
    }

    /** Returns an exception and its causes, which can form a cycle. */
    static Stream<Throwable> causes(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(CAUSES_MAX);
    }

    Failure afterSending() {
        return new Failure(code, message, retry, Outcome.UNKNOWN, status, details);
    }

    /** Names a key, unless the node has. */
    Failure about(Bytes key) {
        ObjectNode named = Json.object().put("key_base64", Base64.getEncoder().encodeToString(key.array()));
        return new Failure(code, message, retry, outcome, status, named.setAll(details));
    }

    long retryAfterMs() {
        return details.path("retry_after_ms").asLong();
    }

    /** Whether the request failed while it waited for a lock. */
    boolean isContended() {
        return details.path("contended").asBoolean();
    }

    /** Whether a node has rejected the request for lack of capacity. */
    boolean isShed() {
        return code == ErrorCode.OVERLOADED && !hasCause("conflict");
    }

    boolean isLostShard() {
        return code == ErrorCode.UNAVAILABLE && hasCause("lost_shard");
    }

    private boolean hasCause(String cause) {
        return details.path("cause").asText().equals(cause);
    }

    /** Whether the request has met one of the cluster's limits on load or space. A batch's result has no status. */
    boolean isLimit() {
        return status == 429 || status == 507 || isShed();
    }

    NotAppliedException toException() {
        return toException(null);
    }

    /** Returns the exception of an attempt. {@link Write} replaces it if any attempt may have been applied. */
    NotAppliedException toException(Throwable cause) {
        return switch (code) {
            case CONDITION_FAILED -> new ConditionFailedException(this, cause);
            case OUT_OF_BOUNDS -> new OutOfBoundsException(this, cause);
            case JOB_LOST -> new JobLostException(this, cause);
            case KEY_REUSED -> new KeyReusedException(this, cause);
            case LOCK_LOST -> new LockLostException(this, cause);
            case CLIENT_CLOSED, RESOURCE_EXHAUSTED -> new UnavailableException(this, cause);
            default -> retry ? new UnavailableException(this, cause) : new NotAppliedException(this, cause);
        };
    }
}
