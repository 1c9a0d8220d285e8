package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.time.Instant;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;

/**
 * One delivery of a job. The methods that change it throw {@link JobLostException} if its visibility timeout has
 * passed, or if it was already acknowledged or nacked.
 */
public final class Job extends Value {
    private static final int ERROR_BYTES_MAX = 1024;

    private final JobQueue queue;
    private final JsonNode fields;
    /** Completes once an ack or a nack may have been applied. */
    private final CompletableFuture<Void> givenUp = new CompletableFuture<>();
    /** The acks and nacks that were sent, except those that were definitely not applied. */
    private final AtomicInteger settlements = new AtomicInteger();
    private volatile boolean isSettled;
    private volatile boolean wasRejected;

    Job(JobQueue queue, JsonNode fields, ObjectMapper mapper) {
        super(Json.bytes(fields, "value").orElseThrow(), mapper);
        this.queue = queue;
        this.fields = fields;
    }

    /** Returns the ID, which all deliveries share. Pass it to other systems as an idempotency key. */
    public String id() {
        return fields.path("id").asText();
    }

    /** Returns the job's queue. */
    public JobQueue queue() {
        return queue;
    }

    /** Returns the number of deliveries, including this one. */
    public int attempts() {
        return fields.path("attempts").asInt();
    }

    /** Returns the job's group, if it has one. */
    public Optional<String> group() {
        return Json.text(fields, "group");
    }

    /** Returns why the previous attempt failed, if that is known. */
    public Optional<String> lastError() {
        return Json.text(fields, "last_error");
    }

    /** Whether the job may have crashed a worker, and so should run alone. */
    boolean isSuspect() {
        return fields.path("suspect").asBoolean();
    }

    /** Returns when the job was sent, by the cluster's clock. */
    public Instant sentAt() {
        return Instant.ofEpochMilli(fields.path("sent_at_ms").asLong());
    }

    /** Returns whether an extension has found the claim lost. Another worker may have the job, so stop early. */
    public boolean isLost() {
        // The cluster also rejects an extension after the application's own ack.
        return wasRejected && settlements.get() == 0;
    }

    /** Completes and deletes the job. To commit writes with it, use {@link Transaction#ack}. */
    public void ack() {
        end(Operation.Kind.ACK, Json.object());
    }

    /** Reports a failed attempt. The job returns after a backoff, or becomes a dead letter after its last attempt. */
    public void nack(String error) {
        end(Operation.Kind.NACK, Json.object().put("action", "retry").put("error", shorten(error)));
    }

    /** Returns the job to its queue after a delay, without counting the attempt. */
    public void release(Duration delay) {
        end(Operation.Kind.NACK, Json.object().put("action", "release").put("delay", Json.duration(delay)));
    }

    /** Makes the job a dead letter now, because another attempt cannot succeed. */
    public void deadLetter(String error) {
        end(Operation.Kind.NACK, Json.object().put("action", "dead_letter").put("error", shorten(error)));
    }

    /** Restarts the visibility timeout. A {@link Worker} does this by itself. */
    public void extend(Duration visibility) {
        String duration = Json.duration(Deadline.positive(visibility, "the visibility timeout"));
        try {
            queue.update(operation(Operation.Kind.EXTEND, Json.object().put("visibility", duration)));
        } catch (JobLostException e) {
            wasRejected = true;
            throw e;
        }
    }

    @Override
    public String toString() {
        return "Job[queue=" + queue.name() + ", id=" + id() + ", attempts=" + attempts() + "]";
    }

    /** Whether the application has decided the job's fate, so that a worker must not acknowledge it. */
    boolean isSettled() {
        return isSettled;
    }

    CompletableFuture<Void> givenUp() {
        return givenUp;
    }

    Operation operation(Operation.Kind kind, ObjectNode arguments) {
        return Operation.onQueue(kind, queue.name(), arguments.set("receipt", fields.get("receipt")));
    }

    /** Runs a commit that acknowledges or nacks jobs, and records its outcome in them. */
    static JsonNode settle(Collection<Job> jobs, Supplier<JsonNode> commit) {
        jobs.forEach(job -> job.settlements.incrementAndGet());
        try {
            JsonNode response = commit.get();
            jobs.forEach(Job::giveUp);
            return response;
        } catch (OutcomeUnknownException e) {
            // A separate ack could now delete the job without the transaction's writes.
            jobs.forEach(Job::giveUp);
            throw e;
        } catch (NotAppliedException e) {
            jobs.forEach(job -> job.settlements.decrementAndGet());
            throw e;
        }
    }

    private void giveUp() {
        isSettled = true;
        givenUp.complete(null);
    }

    private void end(Operation.Kind kind, ObjectNode arguments) {
        // Even a nack that fails must not be followed by the worker's ack.
        isSettled = true;
        queue.trace(kind == Operation.Kind.ACK ? "ack" : "nack",
                () -> settle(List.of(this), () -> queue.update(operation(kind, arguments))));
    }

    /** Fits any text into the limit, so that no message makes a nack fail. */
    private static String shorten(String error) {
        byte[] bytes = String.valueOf(error).getBytes(UTF_8);
        // A character that is cut becomes a replacement character, which is up to two bytes longer.
        return new String(bytes, 0, Math.min(bytes.length, ERROR_BYTES_MAX - 2), UTF_8);
    }
}
