package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.OptionalLong;

/**
 * The requests for the lease (Gray and Cheriton, 1989) behind a {@link DistributedLock}.
 *
 * @param timeout the time limit of a release
 */
record Lease(Cluster cluster, Bytes key, long ttlMs, Duration timeout) {
    private static final int RENEWALS_PER_TTL = 4;

    long renewalIntervalMs() {
        return ttlMs / RENEWALS_PER_TTL;
    }

    /** Waits in the key's queue. Returns nothing if another client holds the lease until the end. */
    Optional<DistributedLock> acquire(Deadline end) {
        Call call = cluster.waitCall(end);
        while (true) {
            Deadline sentAt = Deadline.afterMs(0);
            OptionalLong granted = call.retry(() -> awaitGrant(call, end));
            if (granted.isEmpty()) {
                return Optional.empty();
            }
            long version = granted.getAsLong();
            try {
                // After a long wait, it is unknown how much of the TTL is left.
                boolean isOld = sentAt.plusMs(renewalIntervalMs()).mayHavePassed();
                return Optional.of(DistributedLock.hold(this, version, isOld ? renew(call, version) : sentAt));
            } catch (ConditionFailedException e) {
                call.backOff(Failure.local(ErrorCode.UNAVAILABLE, "the lock expired before its use").toException(e));
            } catch (NotAppliedException e) {
                releaseInBackground(version);
                throw e;
            }
        }
    }

    /** Returns when the successful attempt was sent. Throws {@link ConditionFailedException} if the lease has ended. */
    Deadline renew(Call call, long version) {
        Request request = request("PUT").parameter("ttl", ttlMs + "ms").ifVersion(version)
                .attemptMs(Math.min(Request.ATTEMPT_MS, renewalIntervalMs()));
        return call.retry(() -> {
            Deadline sentAt = Deadline.afterMs(0);
            cluster.attempt(call, request).json();
            return sentAt;
        });
    }

    /** Returns whether the lease still existed. */
    boolean release(long version) {
        try {
            new Write(cluster, request("DELETE").ifVersion(version), List.of(key)).send(cluster.urgentCall(timeout));
            return true;
        } catch (ConditionFailedException e) {
            return false;
        }
    }

    void releaseInBackground(long version) {
        cluster.lifetime().cleanUp(() -> release(version));
    }

    /** All polls are one write, so the next poll finds a grant whose response was lost. */
    private OptionalLong awaitGrant(Call call, Deadline end) {
        Request request = request("POST").parameter("ttl", ttlMs + "ms").value(Bytes.EMPTY).pollUntil(end);
        Write write = new Write(cluster, request, List.of(key));
        try {
            do {
                JsonNode response = write.send(call);
                if (response.path("acquired").asBoolean()) {
                    return OptionalLong.of(response.path("version").asLong());
                }
                request.parameter("ticket", response.path("ticket").asText());
            } while (!end.hasPassed());
            if (write.isUncertain()) {
                // A refusal is not recorded, so an abandoned attempt can be granted until it expires.
                Background.schedule(request.lifetimeMsMax(call), () -> disown(request, write));
            }
            return OptionalLong.empty();
        } catch (OutcomeUnknownException e) {
            disown(request, write);
            call.requireNotCanceled();
            NotAppliedException cause = (NotAppliedException) e.getCause();
            // Only a new write can use a rotated token, or outlast the time for resending.
            if (write.hasExpired() || cause.code() == ErrorCode.UNAUTHENTICATED) {
                throw Failure.local(ErrorCode.UNAVAILABLE, cause.getMessage()).toException(cause);
            }
            throw cause;
        }
    }

    /** Nobody will use a grant to this write, so others need not wait for its TTL. */
    private void disown(Request request, Write write) {
        request.pollUntil(Deadline.afterMs(0));
        cluster.lifetime().cleanUp(() -> {
            JsonNode response = write.send(cluster.urgentCall(timeout));
            if (response.path("acquired").asBoolean()) {
                release(response.path("version").asLong());
            }
        });
    }

    private Request request(String method) {
        return Request.ofKey(method, "leases", key);
    }
}
