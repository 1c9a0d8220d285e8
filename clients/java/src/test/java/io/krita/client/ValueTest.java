package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.core.type.TypeReference;
import java.sql.Timestamp;
import java.time.Instant;
import java.util.Date;
import java.util.List;
import java.util.Optional;
import org.junit.jupiter.api.Test;

class ValueTest {
    record Book(int stock) {}

    @JsonIgnoreProperties(ignoreUnknown = true)
    record Lenient(int stock) {}

    record Computed(int stock) {
        public boolean isSoldOut() {
            return stock == 0;
        }
    }

    record Dates(Date date, Timestamp stamp) {}

    private static Entry entry(String json) {
        return new Entry(Bytes.of("k"), Bytes.of(json.replace('\'', '"')), 1, 0, Json.MAPPER);
    }

    @Test
    void putLosesNoMemberThatAReadHasIgnored() {
        Optional<Entry> stored = Optional.of(entry("[{'stock':1,'price':5}]"));
        List<Book> books = List.copyOf(stored.get().json(new TypeReference<List<Book>>() {}));
        assertThrows(RuntimeException.class, () -> Value.replacing(() -> stored, Json.MAPPER, books));
        assertEquals("[{\"stock\":1}]", Value.replacing(Optional::empty, Json.MAPPER, books).text());
    }

    @Test
    void annotationsAndComputedMembersHideNoLoss() {
        for (Class<?> type : List.of(Lenient.class, Computed.class)) {
            for (String json : List.of("{'price':5,'stock':1,'soldOut':false}", "{'stock':1,'price':{'a':5}}")) {
                Object value = entry(json).json(type);
                assertThrows(RuntimeException.class,
                        () -> Value.replacing(() -> Optional.of(entry(json)), Json.MAPPER, value));
                Bytes own = Json.encode(Json.MAPPER, value);
                assertEquals(own, Value.replacing(() -> Optional.of(entry(own.text())), Json.MAPPER, value));
            }
        }
    }

    @Test
    void datesAreWrittenAsRfc3339AndAlsoReadAsNumbers() {
        Dates dates = new Dates(new Date(5), Timestamp.from(Instant.ofEpochSecond(0, 7)));
        Entry stored = entry("{'date':'1970-01-01T00:00:00.005+00:00','stamp':'1970-01-01T00:00:00.000000007Z'}");
        assertEquals(stored.text(), Json.encode(Json.MAPPER, dates).text());
        assertEquals(dates, stored.json(Dates.class));
        assertEquals(new Dates(new Date(5), new Timestamp(6)), entry("{'date':5,'stamp':6}").json(Dates.class));
    }
}
