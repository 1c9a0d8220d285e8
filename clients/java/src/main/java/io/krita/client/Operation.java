package io.krita.client;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.BinaryNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.Optional;

/**
 * One operation of a batch.
 *
 * @param key the key, the start of a range, or the name of a queue or a spread counter
 */
record Operation(Kind kind, Bytes key, ObjectNode fields) {
    enum Kind { GET, CHECK, CHECK_RANGE, PUT, DELETE, ADD, ADD_SPREAD, SEND, ACK, NACK, EXTEND, CANCEL, ONCE }

    static Operation on(Kind kind, Bytes key) {
        return new Operation(kind, key, Json.keyed(key));
    }

    static Operation onQueue(Kind kind, String queue, ObjectNode fields) {
        return new Operation(kind, Bytes.of(queue), fields.put("queue", queue));
    }

    static Operation put(Bytes key, Bytes value) {
        return new Operation(Kind.PUT, key, Json.keyed(key).put("value_base64", value.array()));
    }

    static Operation check(Bytes key, long version) {
        return new Operation(Kind.CHECK, key, Json.keyed(key).put("if_version", version));
    }

    static ObjectNode batch(List<Operation> operations) {
        ObjectNode body = Json.object();
        ArrayNode array = body.putArray("operations");
        operations.forEach(it -> array.addObject().set(it.kind.name().toLowerCase(Locale.ROOT), it.fields));
        return body;
    }

    /** Returns the operation that an error names. */
    static Optional<Operation> failed(List<Operation> operations, KritaException error) {
        int index = error.failure().details().path("operation").asInt(-1);
        return index >= 0 && index < operations.size() ? Optional.of(operations.get(index)) : Optional.empty();
    }

    /** Returns the put with the largest value, unless one of the operations checks a range. */
    static Optional<Operation> largestPut(List<Operation> operations) {
        if (operations.stream().anyMatch(it -> it.kind == Kind.CHECK_RANGE)) {
            return Optional.empty();
        }
        return operations.stream().filter(it -> it.kind == Kind.PUT)
                .max(Comparator.comparingInt(Operation::valueLength));
    }

    private int valueLength() {
        return fields.get("value_base64") instanceof BinaryNode value ? value.binaryValue().length : 0;
    }

    boolean isCheck() {
        return kind == Kind.CHECK || kind == Kind.CHECK_RANGE;
    }

    boolean writesKey() {
        return kind == Kind.PUT || kind == Kind.DELETE || kind == Kind.ADD;
    }
}
