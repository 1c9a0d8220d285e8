package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.function.Function;

/**
 * A write that is applied at most once, because all its attempts have the same random {@code Idempotency-Key}.
 *
 * <p>An attempt without a definite response makes the write <i>uncertain</i>. From then on, only the shard's record of
 * the key can decide it: a success, or an error with {@link Outcome#NEVER_APPLIED}.
 */
final class Write {
    /** Set if the HTTP library resends writes by itself, which can hide an attempt. */
    private static final boolean HAS_HIDDEN_RETRIES =
            System.getProperty("jdk.httpclient.enableAllMethodRetry", "false").matches("(?i)(true)?");
    private static final Duration RETENTION = Duration.ofMinutes(10);
    /** An attempt after the record's expiry would be applied again. Half of its time is a margin for delays. */
    private static final Duration RESEND_WINDOW = RETENTION.dividedBy(2);

    /**
     * The first uncertain attempt.
     *
     * @param token later attempts need one with the same name, because an idempotency key belongs to that name
     * @param clusterId only this cluster can decide the write
     */
    private record Doubt(String token, String clusterId, Deadline resendUntil) {}

    private final Cluster cluster;
    private final Request request;
    private ErrorCode recordedCode;
    private volatile Doubt doubt;

    /** Adds no idempotency key, so the caller must decide whether another {@link #attempt} is safe. */
    Write(Cluster cluster, Request request) {
        this.cluster = cluster;
        this.request = request.in(Request.Lane.WRITE);
    }

    Write(Cluster cluster, Request request, List<Bytes> keys) {
        this(cluster, request);
        request.header("Idempotency-Key", UUID.randomUUID().toString().replace("-", ""))
                .header("Krita-Idempotency-TTL", Long.toString(RETENTION.toSeconds()));
        // These scopes save a commit. A cluster whose hash tags are off rejects them for keys that look tagged.
        if (cluster.acceptsAnchors()) {
            request.header("Krita-Idempotency-Scope", "unique");
        } else if (keys.stream().noneMatch(Bytes::mayHaveHashTag)) {
            request.header("Krita-Idempotency-Scope", "key");
        }
    }

    static boolean leavesDoubt(Failure failure) {
        return failure.outcome() == Outcome.UNKNOWN || HAS_HIDDEN_RETRIES;
    }

    boolean isUncertain() {
        return doubt != null;
    }

    /** Whether the write has been uncertain for too long to be resent. */
    boolean hasExpired() {
        return isUncertain() && doubt.resendUntil().mayHavePassed();
    }

    /** Declares that the route reports one of its recorded results as this error. */
    Write recording(ErrorCode code) {
        recordedCode = code;
        return this;
    }

    JsonNode send(Call call) {
        return send(call, Reply::json);
    }

    /** Retries until the write is decided or the call ends. {@code decoder} throws an error inside a response. */
    <T> T send(Call call, Function<Reply, T> decoder) {
        try {
            return call.retry(() -> attempt(call, decoder));
        } catch (NotAppliedException e) {
            if (isUncertain() && !e.isRecorded() && e.code() != recordedCode) {
                throw new OutcomeUnknownException(e, later -> resolve(later, decoder));
            }
            throw e;
        }
    }

    /** Completes an uncertain write, and returns whether it is applied. */
    boolean resolve(Call call, Function<Reply, ?> decoder) {
        assert isUncertain();
        try {
            send(call, decoder);
            return true;
        } catch (KeyReusedException e) {
            throw e;
        } catch (NotAppliedException e) {
            AlreadyAppliedException.throwIfReported(e);
            return false;
        }
    }

    <T> T attempt(Call call, Function<Reply, T> decoder) {
        if (!isUncertain()) {
            return cluster.authenticated(call, token -> attempt(call, decoder, token));
        }
        if (hasExpired()) {
            String message = "cannot resend a write after " + RESEND_WINDOW.toMinutes() + " minutes";
            throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
        }
        Doubt known = doubt;
        if (!known.clusterId().equals(cluster.id())) {
            String message = "the write was sent to a cluster that has since been replaced";
            throw Failure.local(ErrorCode.WRONG_CLUSTER, message).toException();
        }
        try {
            return attempt(call, decoder, known.token());
        } catch (NotAppliedException e) {
            String token = cluster.successor(call, e, known.token()).orElseThrow(() -> e);
            doubt = new Doubt(token, known.clusterId(), known.resendUntil());
            // The token's source may have taken long.
            if (hasExpired()) {
                throw e;
            }
            return attempt(call, decoder, doubt.token());
        }
    }

    private <T> T attempt(Call call, Function<Reply, T> decoder, String token) {
        Doubt first = isUncertain() ? doubt : new Doubt(token, cluster.id(), Deadline.after(RESEND_WINDOW));
        request.bindTo(first.clusterId());
        try {
            return decoder.apply(cluster.attempt(call, request, first.token()));
        } catch (NotAppliedException e) {
            if (leavesDoubt(e.failure())) {
                doubt = first;
                call.makeUrgent();
            }
            throw e;
        }
    }
}
