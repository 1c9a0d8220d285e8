package io.krita.client;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.time.Instant;
import java.util.Optional;

/** A key with its value, as a read has seen it. */
public final class Entry extends Value {
    private final Bytes key;
    private final long version;
    private final long expiresAtMs;

    /** {@code expiresAtMs} is 0 if the key does not expire. */
    Entry(Bytes key, Bytes value, long version, long expiresAtMs, ObjectMapper mapper) {
        super(value, mapper);
        this.key = key;
        this.version = version;
        this.expiresAtMs = expiresAtMs;
    }

    /** Returns the key. */
    public Bytes key() {
        return key;
    }

    /** Returns the version of the key's last write, or 0 for a transaction's own write. */
    public long version() {
        return version;
    }

    /** Returns when the key expires by the cluster's clock. A transaction's own write has no such time yet. */
    public Optional<Instant> expiresAt() {
        return expiresAtMs == 0 ? Optional.empty() : Optional.of(Instant.ofEpochMilli(expiresAtMs));
    }

    /** Names the key and the version, but not the value, which may be confidential. */
    @Override
    public String toString() {
        return "Entry[key=" + key + ", version=" + version + "]";
    }

    static long versionOf(Optional<Entry> entry) {
        return entry.map(Entry::version).orElse(0L);
    }
}
