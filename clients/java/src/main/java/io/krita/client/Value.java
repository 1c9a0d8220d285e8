package io.krita.client;

import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import java.io.IOException;

/** The value of a key or the body of a job. Its conversions throw rather than lose data. */
public abstract class Value {
    private final Bytes bytes;
    private final ObjectMapper mapper;

    /** {@code bytes} is null if the value was omitted. */
    Value(Bytes bytes, ObjectMapper mapper) {
        this.bytes = bytes;
        this.mapper = mapper;
    }

    /** Returns false if {@link Options#keysOnly} or a {@linkplain Change watch} has omitted the value. */
    public final boolean hasValue() {
        return bytes != null;
    }

    /**
     * Returns the value as it is stored.
     *
     * @throws IllegalStateException unless {@link #hasValue}
     */
    public final Bytes bytes() {
        if (bytes == null) {
            throw new IllegalStateException("cannot return a value that was omitted: read the key");
        }
        return bytes;
    }

    /** Decodes the value like {@link Bytes#text}. */
    public final String text() {
        return bytes().text();
    }

    /**
     * Parses a counter.
     *
     * @throws NumberFormatException if the value is not a 64-bit integer in decimal text
     */
    public final long asLong() {
        return Long.parseLong(bytes().toString());
    }

    /**
     * Maps JSON to a class, such as a record, {@code BigDecimal} or {@code JsonNode}. JSON's null can yield null.
     *
     * @throws IllegalStateException if the value is not JSON, or does not fit the class
     */
    public final <T> T json(Class<T> type) {
        return read(mapper.readerFor(type));
    }

    /** Like {@link #json(Class)}, for a generic type. */
    public final <T> T json(TypeReference<T> type) {
        return read(mapper.readerFor(type));
    }

    private <T> T read(ObjectReader reader) {
        try {
            return reader.readValue(bytes().array());
        } catch (IOException e) {
            throw new IllegalStateException("cannot read " + this + " as " + reader.getValueType().toCanonical(), e);
        }
    }
}
