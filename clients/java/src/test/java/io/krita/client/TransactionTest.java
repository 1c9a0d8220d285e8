package io.krita.client;

import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.error;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(60)
class TransactionTest {
    private static final Transport FOUND = reply(200, "5", "ETag", "\"3\"");

    @Test
    void addsAreCombinedWithTheirIntermediateBounds() {
        FakeCluster cluster = new FakeCluster(WRITTEN);
        cluster.connect().transact(t -> {
            t.add("k", -10, Options.atLeast(0));
            t.add("k", 4, Options.atLeast(1), Options.atMost(9));
        });
        assertTrue(cluster.body(0).contains("'delta':-6,'at_least':4,'at_most':9"), cluster.body(0));
    }

    @Test
    void combinedAddsNeverWrapAround() {
        Krita db = new FakeCluster(FOUND).connect();
        KritaException error = assertThrows(NotAppliedException.class, () -> db.transact(t -> {
            t.add("k", Long.MAX_VALUE);
            t.add("k", Long.MAX_VALUE);
        }));
        assertEquals(ErrorCode.INTEGER_OVERFLOW, error.code());
    }

    @Test
    void exceptionIsThrownOnlyIfTheReadsWereConsistent() {
        Transport together = reply(200, "{'results':[{'found':false},{'found':false}]}");
        Krita db = new FakeCluster(FOUND, FOUND, error(412, "CONDITION_FAILED", "'operation':0"), together).connect();
        IOException error = assertThrows(IOException.class, () -> db.transact(t -> {
            throw new IOException(t.get("a").isPresent() + " " + t.get("b").isPresent());
        }));
        assertEquals("false false", error.getMessage());
    }

    @Test
    void batchTakesOneRoundTrip() {
        CountDownLatch unsent = new CountDownLatch(5);
        Transport held = message -> {
            unsent.countDown();
            unsent.await();
            return reply(200, "{'results':[{'found':false},{'found':false}],'items':[]}").send(message);
        };
        FakeCluster cluster = new FakeCluster(held, held, held, held, held, WRITTEN);
        cluster.connect().transact(t -> t.batch(Step.get("a"), Step.patch("b", Json.object()).orCreate(),
                Step.getForUpdate("c"), Step.getForUpdate("d"), Step.getUnvalidated("e"), Step.getUnvalidated("f"),
                Step.scan(Range.prefix("g")), Step.scan(Range.prefix("h"))));
        assertEquals(1, cluster.sent().stream().filter(message -> message.target().startsWith("/v1/locks")).count());
        assertEquals(4, Json.parse(cluster.sent().get(5).body().array()).path("operations").size());
    }

    @Test
    void retryLocksMatches() {
        Transport count = reply(200, "{'count':0,'check_range':{}}");
        Transport conflict = error(412, "CONDITION_FAILED", "'operation':1");
        FakeCluster cluster = new FakeCluster(count, conflict, count, conflict, reply(200, "{'results':[]}"),
                count, WRITTEN);
        cluster.connect().transact(t -> t.put("x", "n" + t.count(Range.prefix("o"), Filter.exists("open"))));
        assertEquals(List.of(true), cluster.sent().stream().filter(it -> it.target().startsWith("/v1/locks"))
                .map(it -> it.body().text().contains("where")).toList());
    }

    @Test
    void misuseCommitsNothing() {
        FakeCluster cluster = new FakeCluster();
        Krita db = cluster.connect();
        assertThrows(IllegalStateException.class, () -> db.transact(t -> {
            t.add("a", -1);
            CompletableFuture.runAsync(() -> t.add("b", 1), Background.POOL).exceptionally(ignored -> null).join();
        }));
        assertThrows(IllegalStateException.class, () -> db.transactAndGet(t -> {
            t.add("a", -1);
            return new CompletableFuture<>();
        }));
        assertThrows(UnsupportedOperationException.class, () -> db.transact(t -> {
            t.put("a", "{}");
            t.count(Range.ALL, Filter.ALL);
        }));
        assertThrows(IllegalStateException.class, () -> db.transactAndGet(t -> t).put("a", "late"));
        assertThrows(IllegalArgumentException.class,
                () -> db.transact(t -> t.delete("a", Options.idempotencyKey("x"))));
        assertEquals(List.of(), cluster.sent());
    }
}
