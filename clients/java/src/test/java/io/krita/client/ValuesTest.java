package io.krita.client;

import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.OffsetDateTime;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import java.util.Date;
import java.util.GregorianCalendar;
import java.util.List;
import org.junit.jupiter.api.Test;

class ValuesTest {
    @Test
    void numbersAreNeverRounded() {
        String text = "{\"id\":9223372036854775807,\"amount\":19.90,\"rate\":0.12345678901234567890123}";
        assertEquals(text, Json.encode(Json.MAPPER, valueOf(text).json(Object.class)).text());
        assertEquals(text, valueOf(text).json(JsonNode.class).toString());
        assertThrows(IllegalStateException.class, () -> valueOf("19.90").json(Long.class));
        assertThrows(IllegalArgumentException.class, () -> Filter.eq("amount", Double.NaN));
    }

    @Test
    void timeConstantsAreInstants() {
        Instant time = Instant.parse("2026-02-01T00:00:00Z");
        ZonedDateTime zoned = time.atZone(ZoneId.of("Europe/Paris"));
        String constant = "{\"time\":\"2026-02-01T00:00:00Z\"}";
        for (Object same : List.of(time, zoned, zoned.toOffsetDateTime(), Date.from(time),
                java.sql.Timestamp.from(time), GregorianCalendar.from(zoned))) {
            assertEquals("{\"ge\":{\"field\":\"at\",\"value\":" + constant + "}}", Filter.ge("at", same).toString());
            assertEquals("{\"in\":{\"field\":\"at\",\"values\":[" + constant + "]}}",
                    Filter.in("at", List.of(same)).toString());
        }
        for (Object invalid : List.of(LocalDateTime.of(2026, 2, 1, 0, 0), LocalDate.EPOCH, new java.sql.Date(0),
                Instant.MIN, Instant.MAX)) {
            assertThrows(IllegalArgumentException.class, () -> Filter.ge("at", invalid));
        }
    }

    @Test
    void timesAreStoredAsFiltersNeedThem() {
        OffsetDateTime time = OffsetDateTime.parse("2026-02-01T00:30+01:00");
        List<Object> times = List.of(time, time.atZoneSameInstant(ZoneId.of("Europe/Paris")),
                time.toInstant().plusNanos(1), time.withOffsetSameInstant(ZoneOffset.ofTotalSeconds(561)));
        assertEquals("['2026-02-01T00:30:00+01:00','2026-02-01T00:30:00+01:00','2026-01-31T23:30:00.000000001Z',"
                + "'2026-01-31T23:30:00Z']", Json.encode(Json.MAPPER, times).text().replace('"', '\''));
        Value stored = valueOf("\"2026-02-01 00:30:00+01:00\"");
        assertEquals(time, stored.json(OffsetDateTime.class));
        assertEquals(time.toInstant(), stored.json(Instant.class));
        assertEquals(time.toZonedDateTime(), stored.json(ZonedDateTime.class));
        assertThrows(IllegalStateException.class, () -> valueOf("1769902200").json(Instant.class));
    }

    @Test
    void largestValueCanBeParsed() {
        Bytes page = Json.encode(Json.MAPPER, Json.object().put("value_base64", new byte[16 << 20]));
        assertEquals(16 << 20, Json.bytes(Json.parse(page.array()), "value").orElseThrow().size());
    }

    @Test
    void oversizedWritesAreNotSent() {
        Krita db = new FakeCluster().connect();
        Bytes key = Bytes.of("k");
        assertThrows(NotAppliedException.class, () -> db.put(key, Bytes.of(new byte[(16 << 20) + 1])));
        assertThrows(NotAppliedException.class, () -> db.transact(t -> t.put(key, Bytes.of(new byte[6 << 20]))));
    }

    @Test
    void textIsNeverReplaced() {
        assertThrows(IllegalArgumentException.class, () -> Bytes.of("\ud800"));
        assertThrows(IllegalStateException.class, () -> Bytes.of(new byte[] {-1}).text());
    }

    @Test
    void prefixCarriesOverHighBytes() {
        assertEquals(Bytes.of(new byte[] {-128}), Range.prefix(Bytes.of(new byte[] {127, -1})).end());
        assertEquals(Bytes.EMPTY, Range.prefix(Bytes.of(new byte[] {-1})).end());
    }

    @Test
    void contradictoryOptionsAreRejected() {
        assertThrows(IllegalArgumentException.class, () -> new Options(Options.ifAbsent(), Options.ifVersion(3)));
        assertThrows(IllegalArgumentException.class, () -> Options.ttl(Duration.ZERO));
        assertThrows(IllegalArgumentException.class, () -> Filter.expression("a = 1").and(Filter.exists("b")));
    }

    @Test
    void scanSkipsEmptyPagesAndFetchesOnDemand() {
        FakeCluster cluster = new FakeCluster(
                reply(200, "{'items':[],'cursor':'1'}"), reply(200, "{'items':[{'key_base64':'aw=='}],'cursor':'2'}"));
        assertEquals("k", cluster.connect().scan(Range.ALL).iterator().next().key().text());
        assertEquals(2, cluster.sent().size());
    }

    private static Value valueOf(String text) {
        return new Entry(Bytes.of("k"), Bytes.of(text), 1, 0, Json.MAPPER);
    }
}
