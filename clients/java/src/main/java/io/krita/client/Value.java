package io.krita.client;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.core.util.JsonParserDelegate;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.deser.DeserializationProblemHandler;
import java.io.IOException;
import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;

/** The value of a key or the body of a job. Its conversions throw rather than lose data. */
public abstract class Value {
    /** By class: readers of the types that have ignored a stored member. Only their puts read the key first. */
    private static final ClassValue<Map<JavaType, ObjectReader>> OUTDATED = new ClassValue<>() {
        @Override
        protected Map<JavaType, ObjectReader> computeValue(Class<?> type) {
            return new ConcurrentHashMap<>();
        }
    };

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

    /** Encodes an object for a put, unless that would drop a member of the current value which a read has ignored. */
    static Bytes replacing(Supplier<Optional<Entry>> current, ObjectMapper mapper, Object value) {
        Bytes json = Json.encode(mapper, value);
        for (ObjectReader reader : outdatedReaders(value).values()) {
            current.get().ifPresent(stored -> lostMember(reader, mapper, stored.bytes()).ifPresent(member -> {
                String message = "cannot write " + stored.key() + ": it would lose the stored member " + member
                        + ", which its class lacks; declare that field, or use a patch";
                throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).about(stored.key()).toException();
            }));
        }
        return json;
    }

    /** A container has no type at run time, so its first element stands for it. */
    private static Map<JavaType, ObjectReader> outdatedReaders(Object value) {
        Object elements = value instanceof Map<?, ?> map ? map.values() : value;
        return elements instanceof Collection<?> all && !all.isEmpty() ? outdatedReaders(all.iterator().next())
                : value == null ? new HashMap<>() : OUTDATED.get(value.getClass());
    }

    /** A class can also write members that it does not read, such as a computed one. Those are not lost. */
    private static Optional<String> lostMember(ObjectReader reader, ObjectMapper mapper, Bytes json) {
        Set<String> ignored = new TreeSet<>();
        try {
            JsonNode written = mapper.valueToTree(decode(reader, json, ignored));
            JsonNode stored = Json.parse(json.array());
            return ignored.stream().filter(name -> written.findValues(name).size() < stored.findValues(name).size())
                    .findFirst();
        } catch (IOException e) {
            return Optional.empty();
        }
    }

    /** Adds the names of the ignored members. Jackson reports no member that an annotation ignores, but skips it. */
    private static <T> T decode(ObjectReader reader, Bytes json, Set<String> ignored) throws IOException {
        DeserializationProblemHandler handler = new DeserializationProblemHandler() {
            @Override
            public boolean handleUnknownProperty(
                    DeserializationContext context, JsonParser in, JsonDeserializer<?> of, Object bean, String name) {
                ignored.add(name);
                return false;
            }
        };
        try (JsonParser parser = new JsonParserDelegate(reader.createParser(json.array())) {
            @Override
            public JsonParser skipChildren() throws IOException {
                Optional.ofNullable(currentName()).ifPresent(ignored::add);
                return super.skipChildren();
            }
        }) {
            return reader.withHandler(handler).readValue(parser);
        }
    }

    private <T> T read(ObjectReader reader) {
        try {
            Set<String> ignored = new TreeSet<>();
            T value = decode(reader, bytes(), ignored);
            if (!ignored.isEmpty()) {
                outdatedReaders(value).put(reader.getValueType(), reader);
            }
            return value;
        } catch (IOException e) {
            throw new IllegalStateException("cannot read " + this + " as " + reader.getValueType().toCanonical(), e);
        }
    }
}
