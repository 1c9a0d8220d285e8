package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.math.BigDecimal;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.function.Executable;

/** Tests snapshots, pages, aggregates, indexes and raw requests beyond the conformance suite. */
@EnabledIfEnvironmentVariable(named = "KRITA_HOST", matches = ".+")
@Timeout(180)
class ReportTest {
    private final Krita db = Krita.builder().timeout(Duration.ofMinutes(1)).connect();
    private final String name = "java" + UUID.randomUUID().toString().replace("-", "");
    private final String key = name + "/";
    private final Range range = Range.prefix(key);

    record Item(int n) {}

    @AfterEach
    void close() {
        db.close();
    }

    @Test
    void snapshotServesEveryRead() {
        db.put(key + "a", "{\"n\":1,\"added_later\":true}");
        long version = db.put(key + "b", "{\"n\":2}");
        try (Snapshot snapshot = db.completeSnapshot(range)) {
            assertTrue(version <= snapshot.version() && snapshot.version() < db.put(key + "c", "{\"n\":4}"));
            assertEquals(List.of(), snapshot.missingShards());
            assertEquals(List.of(true, false),
                    snapshot.getMany(key + "b", key + "c").stream().map(Optional::isPresent).toList());
            assertEquals(2, snapshot.count(Range.ALL, Filter.ALL));
            assertEquals(List.of(new Item(2)), itemsOf(snapshot.queryPage(range, Filter.gt("n", 1), null)));
            String cursor = snapshot.scanPage(range, "", Options.reverse(), Options.limit(1)).cursor().orElseThrow();
            EntryPage last = snapshot.scanPage(range, cursor, Options.reverse());
            assertEquals(List.of(new Item(1)), itemsOf(last));
            assertEquals(Optional.empty(), last.cursor());
            assertFails(ErrorCode.INVALID_ARGUMENT, () -> db.scanPage(range, cursor));
            db.close();
            assertFails(ErrorCode.SNAPSHOT_ENDED, () -> snapshot.get(key + "a"));
        }
    }

    @Test
    void aggregatesAreExactAndValidated() {
        Map.of("a", "1", "b", "0", "c", "0", "d", "null").forEach((at, n) -> db.put(key + at, "{\"n\":" + n + "}"));
        Aggregation all = Aggregation.COUNT.sum("n").avg("n").min("n").max("n").countOf("n");
        Aggregation.Group group = db.aggregate(range, Filter.ALL, all).get(0);
        assertEquals("[4, 1, 0.3333333333333333333333333333333333, true, 0, 1, 3]",
                List.of(group.count(), group.sum("n"), group.avg("n").get(), group.isRounded("n"), group.min("n").get(),
                        group.max("n").get(), group.countOf("n")).toString());
        assertThrows(IllegalArgumentException.class, () -> group.sum("other"));
        assertEquals(Optional.empty(), db.aggregate(Range.between(key, key), Filter.ALL, all).get(0).avg("n"));
        List<BigDecimal> seen = new ArrayList<>();
        db.transact(t -> {
            seen.add(t.aggregate(range, Filter.ALL, all).get(0).sum("n"));
            if (seen.size() == 1) {
                db.put(key + "e", "{\"n\":5}");
            }
            t.add(name, 1);
        });
        assertEquals("[1, 6]", seen.toString());
    }

    @Test
    void failedIndexNamesItsDuplicates() {
        db.put(key + "1", "{\"a\":1,\"b\":2}");
        db.put(key + "2", "{\"a\":1,\"b\":2}");
        Indexes.Definition index = Indexes.Definition.of(name, key, "a", "b").unique();
        assertFails(ErrorCode.UNIQUE_VIOLATION, () -> db.indexes().create(index));
        assertFails(ErrorCode.UNIQUE_VIOLATION, () -> db.indexes().await(name));
        Indexes.Status status =
                db.indexes().list().stream().filter(it -> it.definition().equals(index)).findAny().get();
        assertFalse(status.isReady());
        assertEquals(1, status.duplicates().size());
        db.indexes().drop(name);
        assertFails(ErrorCode.INVALID_ARGUMENT, () -> db.indexes().await(name));
    }

    @Test
    void indexPerTagRejectsOnlyDuplicatesInsideATag() throws InterruptedException {
        Indexes.Definition index = Indexes.Definition.of(name, key, "a").perTag().unique();
        db.indexes().create(index);
        db.indexes().await(name);
        db.put(key + "{x}/1", "{\"a\":1}");
        db.put(key + "{y}/1", "{\"a\":1}");
        assertFails(ErrorCode.UNIQUE_VIOLATION, () -> db.put(key + "{x}/2", "{\"a\":1}"));
        assertEquals(1, db.indexes().list().stream().filter(it -> it.definition().equals(index)).count());
        db.indexes().drop(name);
    }

    @Test
    void rawRequestsReachOtherRoutes() {
        RestRequest add = RestRequest.of("POST", "/v1/add/" + key).json(Map.of("delta", 1));
        db.request(add.header("Idempotency-Key", name));
        db.request(add);
        RestResponse read = db.request(RestRequest.of("GET", "/v1/kv/" + key).parameter("consistency", "any"));
        assertEquals(1, read.asLong());
        RestRequest again = RestRequest.of("GET", "/v1/kv/" + key).header("If-None-Match", read.header("etag").get());
        assertEquals(304, db.request(again).status());
        assertEquals(200, db.request(RestRequest.of("GET", "/v1/shards")).status());
        assertEquals(1, db.deleteRange(Range.prefix(key)).deleted());
        assertFails(ErrorCode.NOT_FOUND, () -> db.request(again));
    }

    private static List<Item> itemsOf(EntryPage page) {
        return page.entries().stream().map(entry -> entry.json(Item.class)).toList();
    }

    private static void assertFails(ErrorCode code, Executable call) {
        assertEquals(code, assertThrows(NotAppliedException.class, call).code());
    }
}
