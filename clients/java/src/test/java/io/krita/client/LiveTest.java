package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.X509Certificate;
import java.time.Duration;
import java.time.Instant;
import java.util.Base64;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntFunction;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.io.TempDir;

/** Tests the requests that the conformance suite does not send, against the cluster in the environment. */
@EnabledIfEnvironmentVariable(named = "KRITA_HOST", matches = ".+")
@Timeout(180)
class LiveTest {
    private static final Duration HOUR = Duration.ofHours(1);

    private final Krita db = Krita.builder().timeout(Duration.ofMinutes(1)).connect();
    private final String key = "java/" + UUID.randomUUID() + "/";
    private final Range range = Range.prefix(key);

    @AfterEach
    void close() {
        db.close();
    }

    @Test
    void innerAlreadyAppliedIsNotTheTransactions() {
        db.put(key, "v", Options.idempotencyKey(key + "inner"));
        assertThrows(NotAppliedException.class, () -> db.transact(t -> {
            db.put(key, "v", Options.idempotencyKey(key + "inner"));
        }, Options.idempotencyKey(key + "outer")));
    }

    @Test
    void batchValidatesAllButUnvalidatedReads() {
        Map.of("price", 1, "plain", 2, "row/2", 2).forEach((changed, expected) -> {
            String at = key + changed + "/";
            db.put(at + "price", "5");
            db.put(at + "row/1", "{\"a\":{\"x\":1,\"y\":2},\"n\":12345678901234567890.10}", Options.ttl(HOUR));
            AtomicInteger attempts = new AtomicInteger();
            db.transact(t -> {
                List<List<Entry>> found = t.batch(Step.getUnvalidated(at + "price"), Step.get(at + "plain"),
                        Step.patch(at + "row/1", Map.of("a", Collections.singletonMap("x", null))),
                        Step.scan(Range.prefix(at + "row/")), Step.getForUpdate(at + "next"));
                assertEquals(5, found.get(0).get(0).asLong());
                assertEquals("{\"a\":{\"y\":2},\"n\":12345678901234567890.10}", found.get(3).get(0).bytes().text());
                t.add(at + "price", 1);
                assertEquals(6, t.getUnvalidated(at + "price").orElseThrow().asLong());
                if (attempts.incrementAndGet() == 1) {
                    db.put(at + changed, "7");
                }
            });
            assertEquals(expected, attempts.get(), changed);
            assertTrue(db.get(at + "row/1").orElseThrow().expiresAt().isPresent());
        });
    }

    @Test
    void ttlIsSetKeptAndRemoved() {
        assertFalse(db.touch(key, HOUR));
        assertEquals(1, db.add(key, 1, Options.ttl(HOUR)));
        Instant expiry = db.get(key).orElseThrow().expiresAt().orElseThrow();
        db.put(key, "2", Options.keepTtl());
        db.transact(t -> t.add(key, t.getForUpdate(key).orElseThrow().asLong()));
        assertEquals(Optional.of(expiry), db.getMany(key, key + "x").get(0).orElseThrow().expiresAt());
        assertTrue(db.persist(key));
        Entry entry = db.get(key).orElseThrow();
        assertEquals(Optional.empty(), entry.expiresAt());
        assertThrows(ConditionFailedException.class, () -> db.delete(key, Options.ifVersion(1)));
        assertTrue(db.delete(key, Options.ifVersion(entry.version())));
    }

    @Test
    void concurrentPutsGetTheirOwnVersions() {
        List<Long> versions = inParallel(40, number -> db.put(key + (100 + number), ""));
        assertEquals(versions, db.scan(range, Options.keysOnly()).map(Entry::version).toList());
        assertEquals(40, db.count(range, Filter.ALL));
    }

    @Test
    void limitedScansSeeOwnWrites() {
        IntStream.range(0, 9).forEach(number -> db.putJson(key + number, number));
        db.transact(t -> {
            t.delete(key + 8);
            t.delete(key + 0);
            t.add(key + 7, 70);
            assertEquals(List.of("1", "2"), t.scan(range, Options.limit(2)).map(Entry::text).toList());
            Stream<Entry> last = t.scan(range, Options.limit(2), Options.reverse());
            assertEquals(List.of("77", "6"), last.map(Entry::text).toList());
        });
    }

    @Test
    void countPreventsPhantoms() {
        Filter open = Filter.in("state", List.of("open")).and(Filter.not(Filter.eq("state", null)));
        inParallel(6, number -> db.transactAndGet(t -> {
            if (t.count(range, open) < 2) {
                t.putJson(key + number, Map.of("state", "open", "number", number));
            }
            return null;
        }));
        assertEquals(Collections.nCopies(2, "{\"state\":\"open\"}"),
                db.transactAndGet(t -> t.query(range, open, Options.select("state")).map(Entry::text).toList()));
    }

    @Test
    void readerOfChangingRangeFinishesOnSnapshot() {
        AtomicInteger attempts = new AtomicInteger();
        long seen = db.transactAndGet(t -> {
            long keys = t.scan(range).count();
            db.put(key + attempts.incrementAndGet(), "");
            assertEquals(keys, t.count(range, Filter.ALL));
            return keys;
        });
        assertEquals(1, seen);
    }

    @Test
    void contendedIncrementsAllCommit() {
        List<Long> sums = inParallel(12, number -> db.add(key, 1, Options.idempotencyKey(key + number)));
        assertEquals(12, Set.copyOf(sums).size());
        assertEquals(12, db.get(key).orElseThrow().asLong());
    }

    @Test
    void jobsAreScheduledCanceledReleasedAndDeadLettered() throws InterruptedException {
        JobQueue queue = db.queue(key + "a b+c");
        String later = queue.send("later", Options.at(Instant.now().plus(HOUR)));
        assertTrue(queue.cancel(later));
        assertFalse(queue.cancel(later));
        String id = queue.send("now", Options.group("g"), Options.deduplicationId("d"), Options.delay(Duration.ZERO));
        queue.receive(HOUR).orElseThrow().release(Duration.ZERO);
        Job job = queue.receive(HOUR).orElseThrow();
        assertEquals(List.of(id, 1, "g"), List.of(job.id(), job.attempts(), job.group().orElseThrow()));
        job.extend(HOUR);
        job.deadLetter("broken");
        assertThrows(JobLostException.class, () -> job.extend(HOUR));
        assertFalse(job.isLost());
        assertEquals(new JobQueue.Counts(0, 0, 0, 0, 1, true), queue.counts());
    }

    @Test
    void filteredWatchStartsWithTheState() throws InterruptedException {
        db.put(key, "{\"n\":2}");
        try (Watch watch = db.watch(range, Options.initialState(), Options.where("n > 1"))) {
            assertTrue(watch.next().orElseThrow().isInitial());
            assertEquals(Change.Kind.READY, watch.next().orElseThrow().kind());
            db.put(key, "{\"n\":0}");
            assertEquals(Change.Kind.LEAVE, watch.next().orElseThrow().kind());
        }
    }

    @Test
    void nodeIsTrustedAtAddressThatItsCertificateLacks() throws IOException {
        try (ServerSocket relay = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.2"));
                Socket node = new Socket(System.getenv("KRITA_HOST"), Integer.parseInt(System.getenv("KRITA_PORT")))) {
            Background.POOL.submit(() -> {
                try (Socket client = relay.accept()) {
                    Background.POOL.submit(() -> client.getInputStream().transferTo(node.getOutputStream()));
                    return node.getInputStream().transferTo(client.getOutputStream());
                }
            });
            try (Krita relayed = Krita.builder().nodes("127.0.0.2:" + relay.getLocalPort()).connect()) {
                assertEquals(Optional.empty(), relayed.get(key));
            }
        }
    }

    @Test
    void nodeIsNotTrustedWithoutItsCa(@TempDir Path directory) throws Exception {
        TrustManagerFactory system = TrustManagerFactory.getInstance("PKIX");
        system.init((KeyStore) null);
        X509Certificate foreign = ((X509ExtendedTrustManager) system.getTrustManagers()[0]).getAcceptedIssuers()[0];
        String pem = "-----BEGIN CERTIFICATE-----\n" + Base64.getMimeEncoder().encodeToString(foreign.getEncoded())
                + "\n-----END CERTIFICATE-----\n";
        Krita.Builder builder = Krita.builder().ca(Files.writeString(directory.resolve("ca.crt"), pem));
        assertEquals(ErrorCode.WRONG_CLUSTER, assertThrows(NotAppliedException.class, builder::connect).code());
    }

    private static <T> List<T> inParallel(int count, IntFunction<T> task) {
        List<CompletableFuture<T>> started = IntStream.range(0, count)
                .mapToObj(number -> CompletableFuture.supplyAsync(() -> task.apply(number), Background.POOL))
                .toList();
        return started.stream().map(CompletableFuture::join).toList();
    }
}
