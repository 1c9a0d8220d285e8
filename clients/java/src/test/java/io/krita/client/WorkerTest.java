package io.krita.client;

import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.error;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(60)
class WorkerTest {
    private static final String JOB = "{'id':'j','receipt':'r','value_base64':'','attempts':1}";
    private static final Transport NO_JOBS = reply(200, "{'jobs':[]}");

    @Test
    void errorWithInterruptAndLongMessageIsNacked() throws InterruptedException {
        FakeCluster cluster = work(job -> {
            Thread.currentThread().interrupt();
            throw new AssertionError("\u20ac".repeat(2000));
        }, WRITTEN);
        JsonNode nack = Json.parse(cluster.sent().get(1).body().array()).at("/operations/0/nack");
        assertEquals("retry", nack.get("action").asText());
        assertTrue(Bytes.of(nack.get("error").asText()).size() <= 1024);
    }

    @Test
    void wrappedLimitErrorCostsNoAttempt() throws InterruptedException {
        FakeCluster cluster = work(job -> {
            throw new IOException(assertThrows(NotAppliedException.class, () -> job.queue().send("next")));
        }, error(429, "QUEUE_FULL"), WRITTEN);
        assertTrue(cluster.body(2).contains("'action':'release','delay':'1000ms'"), cluster.body(2));
    }

    @Test
    void ackOutlastsLostShard() throws InterruptedException {
        FakeCluster cluster = work(job -> {}, error(503, "UNAVAILABLE", "'cause':'lost_shard'"), WRITTEN);
        assertTrue(cluster.body(2).contains("'ack'"), cluster.body(2));
    }

    @Test
    void repeatedAckIsNoFailure() throws InterruptedException {
        Krita db = new FakeCluster(reply(200, "{'jobs':[" + JOB + "]}"), error(500, "INTERNAL"), error(409, "JOB_LOST"),
                NO_JOBS).connect();
        List<Throwable> errors = new CopyOnWriteArrayList<>();
        db.worker().handle(db.queue("q"), job -> {}).onError((job, e) -> errors.add(e)).idleTimeout(Duration.ZERO)
                .start().await();
        assertEquals(List.of(), errors);
    }

    @Test
    void workerOutlastsFullHeap() throws InterruptedException {
        FakeCluster cluster = new FakeCluster(reply(200, "{'jobs':[" + JOB + "]}"), FakeCluster.FULL_HEAP,
                reply(200, "{'jobs':[" + JOB + "]}"), WRITTEN, NO_JOBS);
        Krita db = cluster.connect();
        db.worker().handle(db.queue("q"), job -> {}).idleTimeout(Duration.ZERO).start().await();
        assertTrue(cluster.body(3).contains("'ack'"), cluster.body(3));
    }

    @Test
    void workerThatCannotReceiveFails() {
        Krita db = new FakeCluster(error(403, "PERMISSION_DENIED")).connect();
        Worker worker = db.worker().handle(db.queue("q"), job -> {}).start();
        assertEquals(ErrorCode.PERMISSION_DENIED, assertThrows(NotAppliedException.class, worker::await).code());
    }

    @Test
    void suspectStartsAfterTheOtherJobHasEnded() throws InterruptedException {
        String suspect = "{'id':'s','value_base64':'','attempts':3,'suspect':true}";
        FakeCluster cluster =
                new FakeCluster(reply(200, "{'jobs':[" + suspect + "," + JOB + "]}"), WRITTEN, WRITTEN, NO_JOBS);
        Krita db = cluster.connect();
        List<String> starts = new CopyOnWriteArrayList<>();
        db.worker().handle(db.queue("q"), job -> starts.add(job.id() + " after request " + cluster.sent().size()))
                .concurrency(2).idleTimeout(Duration.ZERO).start().await();
        assertEquals(List.of("j after request 1", "s after request 2"), starts);
    }

    /** Runs a worker for one job. */
    private static FakeCluster work(Worker.Handler handler, Transport... responses) throws InterruptedException {
        List<Transport> script = new ArrayList<>(List.of(reply(200, "{'jobs':[" + JOB + "]}"), NO_JOBS));
        script.addAll(1, List.of(responses));
        FakeCluster cluster = new FakeCluster(script.toArray(Transport[]::new));
        Krita db = cluster.connect();
        db.worker().handle(db.queue("q"), handler).onError((job, e) -> {}).idleTimeout(Duration.ZERO).start().await();
        return cluster;
    }
}
