import static io.krita.client.Options.*;

import io.krita.client.*;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.function.BiPredicate;
import java.util.function.Supplier;

/** A program for the Java client of release 59a6f54. Do not edit it. It needs an empty cluster. */
final class Release59a6f54 {
    private static final Duration MINUTE = Duration.ofMinutes(1);
    private static final Duration HOUR = Duration.ofHours(1);

    /** No call has an unknown outcome here, so only the signature is checked. */
    static final BiPredicate<Krita, OutcomeUnknownException> RESOLVE = Krita::resolve;

    record Sale(long total, String state) {}

    public static void main(String[] args) throws InterruptedException {
        try (Krita db = Krita.builder().tokenSource(() -> System.getenv("KRITA_TOKEN")).timeout(MINUTE).connect()) {
            keys(db);
            queries(db);
            transactions(db);
            idempotencyKeys(db);
            locks(db);
            queues(db);
        }
        System.out.println("finished");
    }

    private static void prints(String wanted, Object... values) {
        if (!List.of(values).toString().equals("[" + wanted + "]")) {
            throw new AssertionError(List.of(values) + " is not [" + wanted + "]");
        }
    }

    private static <E extends KritaException> E thrown(Class<E> type, Runnable call) {
        try {
            call.run();
        } catch (KritaException e) {
            return type.cast(e);
        }
        throw new AssertionError(type + " was not thrown");
    }

    private static void keys(Krita db) throws InterruptedException {
        long version = db.put("session", "ann", ifAbsent(), ttl(HOUR));
        Entry entry = db.waitFor("session");
        prints("ann, true, true", entry.text(), entry.version() == version, entry.expiresAt().isPresent());
        var failed = thrown(ConditionFailedException.class, () -> db.put("session", "bob", ifAbsent()));
        prints("true, false", failed.currentVersion() == version, failed.isRetryable());

        prints("true, true", db.touch("session", HOUR), db.persist("session"));
        long next = db.put(Bytes.of("session"), Bytes.of(new byte[] {0}), keepTtl());
        prints("true", db.withTimeout(MINUTE).get("session").orElseThrow().expiresAt().isEmpty());
        prints("true, true", db.delete("session", ifVersion(next)), db.get("session").isEmpty());

        prints("5", db.add("stock", 5, atMost(5)));
        NotAppliedException rejected = thrown(OutOfBoundsException.class, () -> db.add("stock", -6, atLeast(0)));
        prints("stock, true", rejected.key().orElseThrow(), rejected.code() == ErrorCode.OUT_OF_BOUNDS);
    }

    private static void queries(Krita db) {
        db.putJson("sale/1", new Sale(250, "open"));
        db.putJson("sale/2", new Sale(50, "paid"));
        Range sales = Range.prefix("sale/");
        prints("[sale/2]", db.scan(sales, reverse(), limit(1), keysOnly()).map(Entry::key).toList());
        Filter due = Filter.ge("total", 100).and(Filter.in("state", List.of("open", "late")));
        prints("[Sale[total=250, state=open]]", db.query(sales, due).map(entry -> entry.json(Sale.class)).toList());
        prints("2", db.count(sales, Filter.eq("state", "open").or(Filter.not(Filter.exists("note")))));
        prints("0", db.count(Range.between("sale/1", "sale/2"), Filter.expression("total < 100")));
    }

    private static void transactions(Krita db) {
        db.put("acct/ann", "100");
        long before = db.transactAndGet(t -> {
            long ann = t.getForUpdate("acct/ann").orElseThrow().asLong();
            t.put("acct/ann", Long.toString(ann - 5));
            t.add("acct/bob", t.getUnvalidated("stock").orElseThrow().asLong());
            t.put("acct/closed", "");
            t.delete("acct/closed");
            prints("[95, 5]", t.scan(Range.prefix("acct/")).map(Entry::text).toList());
            prints("1", t.count(Range.prefix("sale/"), Filter.gt("total", 100)));
            return ann;
        });
        var balances = db.getMany("acct/ann", "acct/bob").stream().map(entry -> entry.orElseThrow().asLong());
        prints("100, [95, 5]", before, balances.toList());
        List<List<Entry>> results = db.transactAndGet(t -> t.batch(Step.get("acct/ann"), Step.getForUpdate("acct/bob"),
                Step.getUnvalidated("stock"), Step.patch("tea", Map.of("left", 9)).orCreate(),
                Step.scan(Range.prefix("acct/"))));
        prints("[95, 5, 5, 95, 5]", results.stream().flatMap(List::stream).map(Entry::text).toList());
        prints("{\"left\":9}", db.get("tea").orElseThrow().text());
    }

    private static void idempotencyKeys(Krita db) {
        Runnable refund = () -> db.transact(t -> t.add("refunded", 30), idempotencyKey("refund-1"));
        prints("false", db.wasApplied("refund-1"));
        refund.run();
        thrown(AlreadyAppliedException.class, refund);
        prints("true, 30", db.wasApplied("refund-1"), db.get("refunded").orElseThrow().asLong());
    }

    private static void locks(Krita db) throws InterruptedException {
        try (Watch watch = db.watch(Range.prefix("report/"), initialState());
                DistributedLock lock = db.lock("nightly", MINUTE)) {
            prints("true", watch.next().orElseThrow().kind() == Change.Kind.READY);
            prints("true", db.tryLock("nightly", MINUTE, Duration.ZERO).isEmpty());
            db.put("report/today", "done", fence(lock));
            prints("true, true, true", lock.isHeld(), lock.fencingNumber() > 0, lock.release());
            Change change = watch.next(MINUTE).orElseThrow();
            prints("PUT, report/today, done", change.kind(), change.key(), change.entry().orElseThrow().text());
        }
    }

    private static void queues(Krita db) throws InterruptedException {
        JobQueue emails = db.queue("emails");
        String id = emails.sendJson(7, at(Instant.now().plus(HOUR)));
        prints("1, true", emails.counts().delayed(), emails.cancel(id));

        Supplier<String> sent = db.transactAndGet(t -> t.send(emails, "order/7", group("ann")));
        Job first = emails.receiveBatch(2, MINUTE, MINUTE).get(0);
        prints("true, order/7", first.id().equals(sent.get()), first.text());
        prints("ann, 1, false", first.group().orElseThrow(), first.attempts(), first.isLost());
        first.extend(MINUTE);
        first.release(Duration.ZERO);

        CountDownLatch started = new CountDownLatch(1);
        Worker.Handler deliver = job -> {
            started.countDown();
            db.transact(t -> {
                t.add("emails-sent", 1);
                t.ack(job);
            });
        };
        Worker worker = db.worker().handle(emails, deliver).concurrency(2).visibility(MINUTE).start();
        started.await();
        worker.stop();
        worker.await();
        prints("1", db.get("emails-sent").orElseThrow().asLong());
    }
}
