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
    /** A node before release 0.4.0 shows an error's cause only by the delay that it suggests. */
    private static final long CONFLICT_DELAY_MS_MAX = 10;
    private static final long LOST_SHARD_DELAY_MS_MIN = 1000;
    private static final int CAUSES_MAX = 16;

    /** Parses a node's error. Its own {@code retry} and {@code outcome} take precedence. */
    static Failure parse(JsonNode error, int status) {
        if (!(error instanceof ObjectNode details)) {
            return inconclusive("the response has neither a result nor an error");
        }
        ErrorCode code = ErrorCode.named(error.path("name").asText());
        String advice = Json.text(error, "action").map(action -> " (" + action + ")").orElse("");
        Rule rule = defaultRule(code, error);
        boolean retry = error.path("retry").asBoolean(rule.retry());
        Outcome outcome = Json.text(error, "outcome").map(Outcome::named).orElse(rule.outcome());
        return new Failure(code, error.path("message").asText() + advice, retry, outcome, status, details);
    }

    /** Returns an error that the client has found. */
    static Failure local(ErrorCode code, String message) {
        return local(code, message, Json.object());
    }

    static Failure local(ErrorCode code, String message, ObjectNode details) {
        Rule rule = defaultRule(code, details);
        return new Failure(code, message, rule.retry(), rule.outcome(), 0, details);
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
        return code == ErrorCode.OVERLOADED && !hasCause("conflict", retryAfterMs() <= CONFLICT_DELAY_MS_MAX);
    }

    boolean isLostShard() {
        return code == ErrorCode.UNAVAILABLE && hasCause("lost_shard", retryAfterMs() >= LOST_SHARD_DELAY_MS_MIN);
    }

    /** Whether the node has declared this cause. Returns {@code isImplied} if it has declared none. */
    private boolean hasCause(String cause, boolean isImplied) {
        return Json.text(details, "cause").map(cause::equals).orElse(isImplied);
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
            case LOCK_LOST -> new LockLostException(this, cause);
            case CLIENT_CLOSED, RESOURCE_EXHAUSTED -> new UnavailableException(this, cause);
            default -> retry ? new UnavailableException(this, cause) : new NotAppliedException(this, cause);
        };
    }

    /** The rule for the client's own errors, and for nodes of earlier releases, which send none. */
    private static Rule defaultRule(ErrorCode code, JsonNode error) {
        return switch (code) {
            case CONDITION_FAILED, OUT_OF_BOUNDS, INTEGER_OVERFLOW, NOT_AN_INTEGER, NOT_JSON, UNIQUE_VIOLATION,
                    JOB_LOST, QUEUE_FULL, NOT_A_NUMBER, LOCK_LOST -> new Rule(false, Outcome.NEVER_APPLIED);
            case NOT_LEADER, UNAVAILABLE, OVERLOADED, DEADLINE_EXCEEDED, CORRUPTION, NOT_READY, RANGE_MOVED,
                    RATE_LIMITED -> new Rule(true, Outcome.ATTEMPT_NOT_APPLIED);
            case NOT_FOUND, WRONG_CLUSTER, UNAUTHENTICATED, PERMISSION_DENIED, SNAPSHOT_ENDED, HISTORY_GONE, CANCELED,
                    QUOTA_EXCEEDED, ALREADY_APPLIED, CLIENT_CLOSED -> new Rule(false, Outcome.ATTEMPT_NOT_APPLIED);
            case RESOURCE_EXHAUSTED -> new Rule(error.has("retry_after_ms"), Outcome.ATTEMPT_NOT_APPLIED);
            case INVALID_ARGUMENT -> new Rule(false,
                    error.path("idempotency_key_reused").asBoolean() ? Outcome.UNKNOWN : Outcome.ATTEMPT_NOT_APPLIED);
            case UNKNOWN_OUTCOME -> new Rule(!error.has("log_time_ms"), Outcome.UNKNOWN);
            case INTERNAL -> new Rule(false, Outcome.UNKNOWN);
        };
    }

    private record Rule(boolean retry, Outcome outcome) {}
}
