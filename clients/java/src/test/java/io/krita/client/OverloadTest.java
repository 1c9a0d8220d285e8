package io.krita.client;

import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.error;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Queue;
import java.util.function.LongSupplier;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(60)
class OverloadTest {
    @Test
    void waiterGetsASlotWhenTheLimitEnds() {
        Gate gate = new Gate(100);
        IntStream.range(0, 5).forEach(number -> gate.enter(0));
        gate.exit(Gate.Load.OVERLOADED);
        assertDoesNotThrow(() -> gate.enter(10_000));
    }

    @Test
    void onlyWritesWaitBehindWrites() {
        Transport read = reply(200, "{'lock_token':'t','results':[{'found':false},{'found':false}],'count':2}");
        Krita db = new FakeCluster(read, read, read, read, read).connect();
        fillWriteLane(db);
        assertEquals(2, db.count(Range.ALL, Filter.ALL));
        db.transact(t -> t.batch(Step.getForUpdate("a"), Step.get("b"), Step.get("c")));
        assertThrows(UnavailableException.class, () -> db.withTimeout(Duration.ofMillis(2)).delete("k"));
    }

    @Test
    void putIsWithdrawnFromABatchThatWaits() {
        FakeCluster cluster = new FakeCluster(reply(200, "{'results':[{'version':7}]}"));
        Krita db = cluster.connect();
        Gate gate = fillWriteLane(db);
        Thread caller = Thread.currentThread();
        Background.POOL.execute(() -> {
            while (Thread.getAllStackTraces().values().stream().flatMap(Arrays::stream)
                    .noneMatch(frame -> frame.getClassName().equals(Gate.class.getName()))) {
                Thread.yield();
            }
            caller.interrupt();
        });
        PutBatcher batcher = new PutBatcher(db.source().cluster());
        Call call = db.source().cluster().call(Duration.ofMinutes(1));
        UnaryOperator<LongSupplier> put = alone -> () -> batcher.put(call, Bytes.of("k"), Bytes.EMPTY, alone);
        // The outer two puts are in flight, so the third joins a batch.
        LongSupplier puts = put.apply(put.apply(put.apply(() -> 0)));
        assertEquals(ErrorCode.CANCELED, assertThrows(NotAppliedException.class, puts::getAsLong).code());
        assertTrue(Thread.interrupted());
        // The batch gets this slot first, and frees it when it ends.
        gate.exit(Gate.Load.SERVED);
        gate.enter(10_000);
        assertEquals(List.of(), cluster.sent());
    }

    @Test
    void shedGetsOfABatchAreARejection() {
        String shed = "{'error':{'name':'OVERLOADED','cause':'capacity'}}";
        FakeCluster cluster = new FakeCluster(reply(200, "{'results':[{'found':false}," + shed + "," + shed + "]}"),
                reply(200, "{'results':[{'found':false},{'found':true,'version':3}]}"));
        Krita db = cluster.connect();
        assertEquals(3, db.perKey().getMany("a", "b", "c").get(2).orElseThrow().version());
        assertEquals(2, Json.parse(cluster.sent().get(1).body().array()).path("operations").size());
        Gate gate = db.source().cluster().gateOf(new Request("GET", "kv"));
        assertThrows(UnavailableException.class, () -> IntStream.range(0, 5).forEach(number -> gate.enter(0)));
    }

    @Test
    void urgencyEndsWithTheLocksOfAnAttempt() {
        List<Boolean> isOrdinary = new ArrayList<>();
        Queue<Transport> commits = new ArrayDeque<>(List.of(error(412, "CONDITION_FAILED", "'operation':0"), WRITTEN));
        Transport node = message -> {
            if (message.target().startsWith("/v1/locks?")) {
                isOrdinary.add(message.call().isOrdinary());
            }
            Transport locked = reply(200, "{'lock_token':'t','results':[{'found':false}]}");
            return (message.target().startsWith("/v1/batch") ? commits.remove() : locked).send(message);
        };
        new FakeCluster(node, node, node, node, node).connect().transact(t -> {
            t.getForUpdate("k");
            t.put("k", "v");
        });
        assertEquals(List.of(true, true), isOrdinary);
    }

    /** Takes all slots for writes. */
    private static Gate fillWriteLane(Krita db) {
        Gate gate = db.source().cluster().gateOf(new Request("PUT", "kv").in(Request.Lane.WRITE));
        IntStream.range(0, 256).forEach(number -> gate.enter(0));
        return gate;
    }
}
