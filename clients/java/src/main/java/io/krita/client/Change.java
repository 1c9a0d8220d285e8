package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.util.Locale;
import java.util.Optional;

/**
 * One write to a watched key.
 *
 * @param kind what has happened
 * @param key the key
 * @param entry the key's new state, unless it was deleted or has expired. It {@linkplain Value#hasValue lacks} a large
 *     value that was since replaced; a later change then has the key's state.
 * @param version the version of the write
 * @param isInitial whether the change is part of the initial state
 * @param endsTransaction whether this is its transaction's last change in the range
 * @param cursor the position after this change. To resume, save each page's, which also advances on a quiet range.
 */
public record Change(Kind kind, Bytes key, Optional<Entry> entry, long version, boolean isInitial,
        boolean endsTransaction, String cursor) {
    /** The kinds of changes. */
    public enum Kind {
        /** A put, an add, a new TTL or the grant of a lock. */
        PUT,
        /** A delete. */
        DELETE,
        /** The key's TTL has passed. */
        EXPIRE,
        /** A put whose value no longer matches the watch's filter. */
        LEAVE,
        /** The {@linkplain Options#initialState initial state} is complete. The key is empty, and there is no entry. */
        READY
    }

    static Change ready(JsonNode json) {
        long version = json.path("resolved_version").asLong();
        return new Change(Kind.READY, Bytes.EMPTY, Optional.empty(), version, true, true, json.path("cursor").asText());
    }

    static Change parse(JsonNode json, ObjectMapper mapper) {
        Kind kind = Kind.valueOf(json.path("kind").asText().toUpperCase(Locale.ROOT));
        Bytes key = Json.bytes(json, "key").orElseThrow();
        long version = json.path("version").asLong();
        Bytes value = json.path("value_omitted").asBoolean() ? null : Json.bytes(json, "value").orElse(null);
        Optional<Entry> entry = kind == Kind.DELETE || kind == Kind.EXPIRE ? Optional.empty()
                : Optional.of(new Entry(key, value, version, json.path("expires_at_ms").asLong(), mapper));
        return new Change(kind, key, entry, version, json.path("initial").asBoolean(),
                json.path("ends_transaction").asBoolean(), json.path("cursor").asText());
    }
}
