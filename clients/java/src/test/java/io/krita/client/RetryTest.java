package io.krita.client;

import static io.krita.client.FakeCluster.LOST;
import static io.krita.client.FakeCluster.REFUSED;
import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.error;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.LongSupplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(60)
class RetryTest {
    @Test
    void oldClusterIsRefusedButRestartIsAwaited() {
        AtomicInteger replayed = new AtomicInteger(21);
        assertEquals(7, new FakeCluster(WRITTEN).reporting(replayed::incrementAndGet).connect().put("k", "v"));
        FakeCluster old = new FakeCluster().reporting(() -> 22);
        KritaException error = assertThrows(UnavailableException.class,
                () -> old.connect(Krita.builder().timeout(Duration.ofSeconds(2))));
        assertTrue(error.getMessage().contains("feature version 22"), error::getMessage);
    }

    @Test
    void theServersRuleDecidesEvenForUnknownCodes() {
        Krita db = new FakeCluster(error(400, "NEW", "'retry':true"), error(503, "NEW", "'outcome':'never_applied'"))
                .connect();
        assertThrows(NotAppliedException.class, () -> db.put("k", "v"));
    }

    @Test
    void lostReplyIsResentToAnotherNodeWithTheSameKey() {
        FakeCluster cluster = new FakeCluster(LOST, WRITTEN);
        assertEquals(7, cluster.connect().put("k", "v"));
        assertEquals(1, Set.copyOf(cluster.headers("Idempotency-Key")).size());
        assertNotEquals(cluster.sent().get(0).node(), cluster.sent().get(1).node());
    }

    @Test
    void snapshotIsReleasedByOneRequestWhoseResponseHasNoBody() {
        FakeCluster cluster = new FakeCluster(reply(200, "{'snapshot':'s','ttl_ms':60000}"), reply(204, ""));
        cluster.connect().snapshot(Range.prefix("a")).close();
        assertEquals(2, cluster.sent().size());
    }

    @Test
    void onlyAnAttemptThatMayHaveArrivedMakesTheOutcomeUnknown() {
        Transport full = error(507, "QUOTA_EXCEEDED");
        Krita db = new FakeCluster(REFUSED, full, LOST, full, WRITTEN).connect();
        assertThrows(NotAppliedException.class, () -> db.put("k", "v"));
        OutcomeUnknownException unknown = assertThrows(OutcomeUnknownException.class, () -> db.put("k", "v"));
        assertFalse(unknown.isRetryable());
        assertTrue(db.resolve(unknown));
    }

    @Test
    void uncertainWriteFollowsTheRotationOfItsToken() {
        FakeCluster cluster = new FakeCluster(LOST, error(401, "UNAUTHENTICATED"), WRITTEN);
        AtomicInteger loads = new AtomicInteger();
        assertEquals(7, cluster.connect(Krita.builder().tokenSource(() -> "t." + loads.addAndGet(1))).put("k", "v"));
        assertEquals(List.of("Bearer t.1", "Bearer t.1", "Bearer t.2"), cluster.headers("Authorization"));
    }

    @Test
    void callOutlastsSeveralTokens() {
        Transport expired = error(401, "UNAUTHENTICATED");
        FakeCluster cluster = new FakeCluster(expired, expired, expired, WRITTEN);
        AtomicInteger loads = new AtomicInteger();
        assertEquals(7, cluster.connect(Krita.builder().tokenSource(() -> "t." + loads.addAndGet(1))).put("k", "v"));
    }

    @Test
    void uncertainWriteRefusesTokenOfAnotherName() {
        Transport rejected = error(401, "UNAUTHENTICATED");
        FakeCluster cluster = new FakeCluster(rejected, LOST, rejected);
        AtomicInteger loads = new AtomicInteger();
        Krita db = cluster.connect(Krita.builder().tokenSource(() -> "t" + loads.incrementAndGet()));
        assertThrows(OutcomeUnknownException.class, () -> db.put("k", "v"));
        assertEquals(List.of("Bearer t1", "Bearer t2", "Bearer t2"), cluster.headers("Authorization"));
    }

    @Test
    void proxyErrorIsNotTakenForMissingKey() {
        Krita db = new FakeCluster(reply(404, "<html>"), reply(200, "v", "ETag", "W/\"3\"")).connect();
        assertEquals(ErrorCode.WRONG_CLUSTER, assertThrows(NotAppliedException.class, () -> db.get("k")).code());
        assertEquals(3, db.get("k").orElseThrow().version());
    }

    @Test
    void overloadKeepsTheNodeAndLongHintFailsAtOnce() {
        FakeCluster cluster = new FakeCluster(
                error(429, "OVERLOADED", "'retry_after_ms':11"), error(429, "OVERLOADED", "'retry_after_ms':60000"));
        KritaException error = assertThrows(UnavailableException.class, () -> cluster.connect().put("k", "v"));
        assertEquals(Duration.ofMinutes(1), error.retryAfter());
        assertEquals(cluster.sent().get(0).node(), cluster.sent().get(1).node());
    }

    @Test
    void causeDecidesAndTheDelayDoesNot() {
        assertTrue(failure(ErrorCode.OVERLOADED, "capacity", 10).isShed());
        assertTrue(failure(ErrorCode.OVERLOADED, "limit", 10).isShed());
        assertFalse(failure(ErrorCode.OVERLOADED, "conflict", 200).isShed());
        assertTrue(failure(ErrorCode.UNAVAILABLE, "lost_shard", 50).isLostShard());
        assertFalse(failure(ErrorCode.UNAVAILABLE, null, 1000).isLostShard());
    }

    private static Failure failure(ErrorCode code, String cause, int delayMs) {
        return Failure.local(code, "", Json.object().put("cause", cause).put("retry_after_ms", delayMs));
    }

    @Test
    void budgetIsEarnedBySuccessesAndByTime() {
        AtomicLong nanos = new AtomicLong();
        RetryBudget budget = new RetryBudget(nanos::get);
        LongSupplier takeAll = () -> IntStream.range(0, 100).filter(attempt -> budget.tryTake()).count();
        assertEquals(64, takeAll.getAsLong());
        IntStream.range(0, 15).forEach(success -> budget.recordSuccess());
        assertEquals(3, takeAll.getAsLong());
        nanos.addAndGet(1_000_000_000);
        assertEquals(2, takeAll.getAsLong());

        NotAppliedException shed =
                Failure.local(ErrorCode.OVERLOADED, "", Json.object().put("retry_after_ms", 11)).toException();
        new Call(Call.Kind.URGENT, 60_000, budget, new Lifetime()).backOff(shed);
        Call ordinary = new Call(Call.Kind.ORDINARY, 200, budget, new Lifetime());
        assertThrows(UnavailableException.class, () -> ordinary.backOff(shed));
    }

    @Test
    void servedRetryIsRefundedOnce() {
        RetryBudget budget = new RetryBudget(() -> 0);
        Call call = new Call(Call.Kind.ORDINARY, 60_000, budget, new Lifetime());
        call.backOff(Failure.local(ErrorCode.OVERLOADED, "", Json.object().put("retry_after_ms", 11)).toException());
        LongSupplier takeAll = () -> IntStream.range(0, 100).filter(attempt -> budget.tryTake()).count();
        assertEquals(63, takeAll.getAsLong());
        call.recordSuccess();
        call.recordSuccess();
        assertEquals(1, takeAll.getAsLong());
    }

    @Test
    void writesCarryTheFloorUntilNodeRefutesIt() {
        String floor = "Krita-Version-Floor";
        FakeCluster cluster = new FakeCluster(reply(200, "{}", floor, "90"), reply(200, "{}", floor, "40"), WRITTEN);
        Krita db = cluster.connect();
        IntStream.range(0, 3).forEach(number -> db.put("k", "v"));
        assertEquals(List.of("0", "90", "40"), cluster.headers(floor));
    }

    @Test
    void writesExpireOnceTheLogTimeIsKnown() {
        FakeCluster cluster = new FakeCluster(reply(200, "{}", "Krita-Log-Time", "1000000"), WRITTEN);
        Krita db = cluster.connect();
        IntStream.range(0, 2).forEach(number -> db.put("k", "v"));
        List<String> deadlines = cluster.headers("Krita-Attempt-Deadline");
        assertEquals("0", deadlines.get(0));
        long deadline = Long.parseLong(deadlines.get(1));
        assertTrue(deadline > 1_000_000 && deadline < 1_060_000, deadlines.toString());
    }

    @Test
    void interruptIsUnknownOnlyOnceTheWriteIsSent() {
        Krita db = new FakeCluster(message -> {
            throw new InterruptedException();
        }).connect();
        assertThrows(OutcomeUnknownException.class, () -> db.put("k", "v"));
        assertEquals(ErrorCode.CANCELED, assertThrows(NotAppliedException.class, () -> db.put("k", "v")).code());
        assertTrue(Thread.interrupted());
    }

    @Test
    void batchIsNotResentOncePutMayContinueAlone() {
        List<Object> results = sendBatch(reply(207, "{'results':[{'version':5},{'error':{'name':'UNAVAILABLE'}}]}"));
        assertEquals(5L, results.get(0));
        assertInstanceOf(NotAppliedException.class, results.get(1));
    }

    @Test
    void noPutLeavesAnUncertainBatchWithoutRecordedResult() {
        List<Object> results = sendBatch(
                LOST,
                reply(207, "{'results':[{'error':{'name':'QUOTA_EXCEEDED'}},{'error':{'name':'UNIQUE_VIOLATION'}}]}"),
                reply(207, "{'results':[{'version':5},{'error':{'name':'UNIQUE_VIOLATION'}}]}"));
        assertInstanceOf(NotAppliedException.class, results.get(1));
        OutcomeUnknownException unknown = assertInstanceOf(OutcomeUnknownException.class, results.get(0));
        assertTrue(new FakeCluster().connect().resolve(unknown));
    }

    @Test
    void rejectedPutDoesNotInheritTheDoubtOfAnother() {
        List<Object> results = sendBatch(
                reply(207, "{'results':[{'error':{'name':'QUOTA_EXCEEDED'}},{'error':{'name':'UNKNOWN_OUTCOME'}}]}"),
                reply(207, "{'results':[{'error':{'name':'QUOTA_EXCEEDED'}},{'version':5}]}"));
        assertInstanceOf(NotAppliedException.class, results.get(0));
        assertEquals(5L, results.get(1));
    }

    @Test
    void resolveReportsThatRepetitionHasCommitted() {
        Krita db = new FakeCluster(error(500, "INTERNAL"), error(409, "ALREADY_APPLIED")).connect();
        var unknown = assertThrows(OutcomeUnknownException.class, () -> db.put("k", "v", Options.idempotencyKey("i")));
        assertThrows(AlreadyAppliedException.class, () -> db.resolve(unknown));
    }

    @Test
    void touchOfMissingKeyCanBeResolved() {
        Krita db = new FakeCluster(error(500, "INTERNAL"), error(404, "NOT_FOUND")).connect();
        assertFalse(db.resolve(assertThrows(OutcomeUnknownException.class, () -> db.persist("k"))));
    }

    @Test
    void staleReadsAreRetried() {
        Krita db = new FakeCluster(
                reply(200, "{'results':[{'found':false,'stale':true},{'found':false}]}"),
                reply(404, "{'error':{'name':'NOT_FOUND'}}", "Krita-Stale", "true"), reply(200, "v", "ETag", "3"),
                reply(200, "{'count':1,'stale':true}"), reply(200, "{'count':2}")).connect();
        assertTrue(db.perKey().getMany("a", "b").get(0).isPresent());
        assertEquals(2, db.count(Range.ALL, Filter.ALL));
    }

    @Test
    void onlyASingleResultStartsAgainAfterItsSnapshotHasEnded() {
        Transport first = reply(200, "{'items':[{'key_base64':'YQ=='}],'count':1,'cursor':'c','snapshot':'s'}");
        Transport ended = error(410, "SNAPSHOT_ENDED");
        FakeCluster cluster = new FakeCluster(first, ended, reply(200, "{'count':2}"), first, ended, reply(204, ""));
        try (Krita db = cluster.connect()) {
            assertEquals(2, db.count(Range.ALL, Filter.ALL));
            KritaException failed = assertThrows(NotAppliedException.class, () -> db.scan(Range.ALL).toList());
            assertEquals(ErrorCode.SNAPSHOT_ENDED, failed.code());
        }
        assertEquals(List.of("GET auto", "GET s", "DELETE s"), cluster.sent().stream().skip(3)
                .map(it -> it.method() + " " + it.target().replaceAll(".*snapshot=(\\w+).*", "$1")).toList());
    }

    @Test
    void exceptionOfTheApplicationClosesTheSnapshotOfItsLoop() throws InterruptedException {
        CountDownLatch released = new CountDownLatch(1);
        Transport first = reply(200, "{'items':[{'key_base64':'YQ=='}],'cursor':'c','snapshot':'s'}");
        FakeCluster cluster = new FakeCluster(first, message -> {
            released.countDown();
            return reply(204, "").send(message);
        });
        try (Krita db = cluster.connect(); Stream<Entry> entries = db.scan(Range.ALL)) {
            assertThrows(IllegalStateException.class, () -> entries.forEach(Entry::bytes));
            assertTrue(released.await(1, TimeUnit.MINUTES));
        }
        assertEquals("DELETE", cluster.sent().get(1).method());
    }

    @Test
    void commitThatLosesARaceNeedsNoFurtherRequest() {
        Transport repeat = error(409, "ALREADY_APPLIED", "'outcome':'never_applied'", "'result_json':'7'");
        try (Krita db = new FakeCluster(reply(200, "{'results':[{}]}"), repeat).connect()) {
            assertEquals(7, db.transactRequest(1, Integer.class, transaction -> 8, Options.idempotencyKey("i")));
        }
    }

    @Test
    void lockFailsOnPermanentError() {
        Krita db = new FakeCluster(error(500, "INTERNAL"), error(500, "INTERNAL")).connect();
        KritaException failed = assertThrows(NotAppliedException.class, () -> db.lock("k", Duration.ofHours(1)));
        assertEquals(ErrorCode.INTERNAL, failed.code());
    }

    @Test
    void lockIsLostAfterSuspension() {
        Cluster cluster = new FakeCluster(WRITTEN).connect().source().cluster();
        Lease lease = new Lease(cluster, Bytes.of("k"), 3_600_000, Krita.DEFAULT_TIMEOUT);
        assertFalse(DistributedLock.hold(lease, 1, new Deadline(System.nanoTime(), 0)).isHeld());
    }

    @Test
    void watchResumesBeforeEventThatWasCutOff() throws InterruptedException {
        String event = "event: change\ndata: {'kind':'delete','key_base64':'aw==','cursor':'%s'}\n";
        FakeCluster cluster = new FakeCluster(
                reply(200, event.formatted("c1") + "\n" + event.formatted("c2")), error(410, "HISTORY_GONE"));
        try (Watch watch = cluster.connect().watch(Range.ALL, Options.initialState())) {
            assertEquals("c1", watch.next().orElseThrow().cursor());
            assertEquals(ErrorCode.HISTORY_GONE, assertThrows(NotAppliedException.class, watch::next).code());
        }
        String resumed = cluster.sent().get(1).target();
        assertTrue(resumed.contains("cursor=c1") && !resumed.contains("initial"), resumed);
    }

    @Test
    void watchOutlastsFullHeap() throws InterruptedException {
        String event = "event: change\ndata: {'kind':'delete','key_base64':'aw==','cursor':'%s'}\n\n";
        FakeCluster cluster = new FakeCluster(reply(200, event.formatted("c1")), FakeCluster.FULL_HEAP,
                reply(200, event.formatted("c2")), error(410, "HISTORY_GONE"));
        try (Watch watch = cluster.connect().watch(Range.ALL)) {
            assertEquals("c1", watch.next().orElseThrow().cursor());
            assertEquals("c2", watch.next().orElseThrow().cursor());
        }
        assertTrue(cluster.sent().get(2).target().contains("cursor=c1"));
    }

    private static List<Object> sendBatch(Transport... responses) {
        Deadline deadline = Deadline.afterMs(60_000);
        List<PutBatcher.Put> puts = Stream.of("a", "b")
                .map(key -> new PutBatcher.Put(Bytes.of(key), Bytes.EMPTY, deadline))
                .toList();
        new PutBatcher(new FakeCluster(responses).connect().source().cluster()).send(puts);
        return puts.stream().map(put -> put.version().<Object>handle(Objects::requireNonNullElse).join()).toList();
    }
}
