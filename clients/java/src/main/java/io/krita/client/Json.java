package io.krita.client;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.util.JsonParserDelegate;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.time.Duration;
import java.util.Base64;
import java.util.Optional;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/** Reads and writes JSON without rounding any number. */
final class Json {
    /** The mapper of the protocol, and the default for the application's values. */
    static final ObjectMapper MAPPER = new ObjectMapper()
            .registerModule(Times.module())
            .setNodeFactory(new JsonNodeFactory(true))
            .enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS)
            .enable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
            // During a rolling deployment, old programs read the values of new ones.
            .disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES)
            .disable(SerializationFeature.WRITE_DATES_AS_TIMESTAMPS)
            .disable(DeserializationFeature.ACCEPT_FLOAT_AS_INT);

    private static final int LARGE_BYTES_MIN = 4 << 20;

    private Json() {}

    static ObjectNode object() {
        return MAPPER.createObjectNode();
    }

    static ObjectNode object(String name, JsonNode value) {
        return object().set(name, value);
    }

    static ObjectNode keyed(Bytes key) {
        return object().put("key_base64", key.array());
    }

    static Bytes encode(ObjectMapper mapper, Object value) {
        try {
            return new Bytes(mapper.writeValueAsBytes(value));
        } catch (JsonProcessingException e) {
            throw new IllegalArgumentException("cannot write the value as JSON: " + e.getOriginalMessage(), e);
        }
    }

    /** Returns the missing node if the text is not JSON. */
    static JsonNode parse(byte[] text) {
        try (JsonParser parser = MAPPER.createParser(text)) {
            return MAPPER.readValue(text.length < LARGE_BYTES_MIN ? parser : new LargeValues(parser), JsonNode.class);
        } catch (IOException e) {
            return MAPPER.missingNode();
        }
    }

    /** Applies a merge patch (RFC 7396). It may modify the target. */
    static JsonNode merge(JsonNode target, JsonNode patch) {
        if (!patch.isObject()) {
            return patch;
        }
        ObjectNode merged = target instanceof ObjectNode members ? members : object();
        patch.fieldNames().forEachRemaining(name -> {
            if (patch.get(name).isNull()) {
                merged.remove(name);
            } else {
                merged.set(name, merge(merged.path(name), patch.get(name)));
            }
        });
        return merged;
    }

    static Optional<String> text(JsonNode object, String name) {
        return Optional.ofNullable(object.path(name).textValue());
    }

    static Optional<Bytes> bytes(JsonNode object, String name) {
        return Optional.of(object.path(name + "_base64")).filter(it -> it.isTextual() || it.isBinary())
                .map(encoded -> new Bytes(Base64.getDecoder().decode(encoded.asText())));
    }

    static Stream<JsonNode> elements(JsonNode object, String name) {
        return StreamSupport.stream(object.path(name).spliterator(), false);
    }

    /** Returns a duration in the form that the protocol takes. */
    static String duration(Duration duration) {
        return Deadline.millis(duration) + "ms";
    }

    /** The largest values exceed Jackson's limit on strings in base64, but that limit does not apply to binary data. */
    private static final class LargeValues extends JsonParserDelegate {
        LargeValues(JsonParser parser) {
            super(parser);
        }

        @Override
        public String getText() throws IOException {
            boolean isValue = hasToken(JsonToken.VALUE_STRING) && "value_base64".equals(currentName());
            return isValue ? Base64.getEncoder().encodeToString(getBinaryValue()) : super.getText();
        }
    }
}
