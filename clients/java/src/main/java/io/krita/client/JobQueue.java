package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import io.krita.client.Markers.Subject;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * A queue of background jobs, which its first job creates. A job is sent exactly once and delivered at least once. Most
 * programs send in a {@link Transaction}, and receive with a {@link Worker}.
 */
public final class JobQueue {
    /**
     * The numbers of a queue's jobs.
     *
     * @param ready the jobs that wait for a worker
     * @param delayed the jobs that are not due yet
     * @param blocked the jobs that wait for an earlier one of their group
     * @param inFlight the jobs that workers have claimed
     * @param dead the dead letters
     * @param isComplete false if a partition did not respond, so that its jobs are not counted
     */
    public record Counts(long ready, long delayed, long blocked, long inFlight, long dead, boolean isComplete) {}

    private static final int JOBS_MAX = 1000;
    /** How long an interrupted poll waits for its withdrawal, which then continues in the background. */
    private static final long WITHDRAWAL_MS_MAX = 1000;

    private final Krita client;
    private final Cluster cluster;
    private final String name;

    JobQueue(Krita client, String name) {
        this.client = client;
        this.name = Options.notEmpty(name, "the name of a queue");
        cluster = client.source().cluster();
    }

    /** Returns the queue's name. */
    public String name() {
        return name;
    }

    /** Sends a job, and returns its ID. A full queue fails with {@link ErrorCode#QUEUE_FULL}. */
    public String send(String body, Options.ForSend... options) {
        return send(Bytes.of(body), options);
    }

    /** Sends a job with a binary body. */
    public String send(Bytes body, Options.ForSend... options) {
        Options given = new Options(options);
        return client.commit("send", given, Subject.<Supplier<String>>ownWrites(), it -> it.enqueue(this, body, given))
                .get();
    }

    /** Sends a job whose body is an object as JSON. */
    public String sendJson(Object body, Options.ForSend... options) {
        return send(Json.encode(client.source().mapper(), body), options);
    }

    /** Deletes a job or a dead letter. Returns false if it is in flight or does not exist. */
    public boolean cancel(String id) {
        return client.commit("cancel", new Options(), Subject.ownWrites(), it -> it.cancel(this, id));
    }

    /**
     * Waits for a job, through any outage. Returns nothing once the client is closed.
     *
     * @param visibility how long the job is hidden from other workers, unless it is {@linkplain Job#extend extended}
     */
    public Optional<Job> receive(Duration visibility) throws InterruptedException {
        return receiveBatch(1, visibility, Deadline.FOREVER).stream().findFirst();
    }

    /**
     * Returns up to {@code limit} jobs, at most 1,000, as soon as there is one. Returns none after the wait, or once
     * the client is closed.
     *
     * @throws UnavailableException if an outage outlasts the wait by the client's timeout
     */
    public List<Job> receiveBatch(int limit, Duration visibility, Duration wait) throws InterruptedException {
        return client.trace("receive", () -> awaitJobs(limit, visibility, wait));
    }

    private List<Job> awaitJobs(int limit, Duration visibility, Duration wait) throws InterruptedException {
        Request request = request("POST", "/receive")
                .parameter("limit", requireJobCount(limit, "the limit"))
                .parameter("visibility", Json.duration(Deadline.positive(visibility, "the visibility timeout")));
        Deadline end = Deadline.after(wait);
        Call call = cluster.waitCall(end.plusMs(Deadline.millis(client.timeout())));
        try {
            List<Job> jobs;
            do {
                jobs = cluster.lifetime().runWait(() -> call.retry(() -> poll(call, request.pollUntil(end))));
            } while (jobs.isEmpty() && !end.hasPassed());
            return jobs;
        } catch (UnavailableException e) {
            if (e.code() != ErrorCode.CLIENT_CLOSED) {
                throw e;
            }
            return List.of();
        }
    }

    /** Counts the jobs. A queue that was never used is empty. */
    public Counts counts() {
        JsonNode queue =
                client.trace("counts", () -> cluster.fetch(cluster.call(client.timeout()), request("GET", "")));
        JsonNode counts = queue.path("counts");
        return new Counts(counts.path("ready").asLong(), counts.path("delayed").asLong(),
                counts.path("blocked").asLong(), counts.path("in_flight").asLong(), counts.path("dead").asLong(),
                queue.path("unavailable_partitions").asInt() == 0);
    }

    Request request(String method, String route) {
        return new Request(method, "queues/" + Request.escape(name) + route);
    }

    JsonNode trace(String call, Supplier<JsonNode> body) {
        return client.trace(call, body::get);
    }

    /** Sends an operation on a claimed job. */
    JsonNode update(Operation operation) {
        Request request = Coordinators.batch(cluster, List.of(operation));
        return new Write(cluster, request, List.of(operation.key())).send(cluster.urgentCall(client.timeout()));
    }

    static int requireJobCount(int count, String what) {
        if (count < 1 || count > JOBS_MAX) {
            throw new IllegalArgumentException(what + " must be from 1 to " + JOBS_MAX);
        }
        return count;
    }

    private List<Job> poll(Call call, Request request) {
        long id = UUID.randomUUID().getLeastSignificantBits() >>> 1;
        try {
            JsonNode response = cluster.attempt(call, request.parameter("receive_id", id)).json();
            return Json.elements(response, "jobs").map(job -> new Job(this, job, client.source().mapper())).toList();
        } catch (NotAppliedException e) {
            if (e.failure().outcome() == Outcome.UNKNOWN) {
                // The poll may have claimed jobs, which would otherwise stay hidden and lose an attempt.
                CompletableFuture<?> done = cluster.release(request("POST", "/withdraw").parameter("receive_id", id));
                // After an interrupt, the process may exit or run a suspect next.
                if (e.code() == ErrorCode.CANCELED) {
                    Thread.interrupted();
                    Background.isDoneWithin(done, WITHDRAWAL_MS_MAX);
                    Thread.currentThread().interrupt();
                }
            }
            throw e;
        }
    }
}
