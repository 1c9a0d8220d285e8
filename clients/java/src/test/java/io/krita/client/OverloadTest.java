package io.krita.client;

import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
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

    /** Takes all slots for writes. */
    private static Gate fillWriteLane(Krita db) {
        Gate gate = db.source().cluster().gateOf(new Request("PUT", "kv").in(Request.Lane.WRITE));
        IntStream.range(0, 256).forEach(number -> gate.enter(0));
        return gate;
    }
}
