package io.krita.client;

import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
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
