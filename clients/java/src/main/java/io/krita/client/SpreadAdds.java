package io.krita.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.math.BigInteger;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;

/** The adds of one attempt to spread counters. A commit may name a counter only once, so they are merged. */
final class SpreadAdds {
    private record Addition(BigInteger delta, Optional<String> ttl) {}

    private final Map<Bytes, Addition> adds = new LinkedHashMap<>();

    /** Returns the range of a counter's cells. */
    static Range cellsOf(Bytes key) {
        byte[] prefix = Arrays.copyOf(key.requireKey().array(), key.size() + 2);
        prefix[key.size()] = '{';
        prefix[key.size() + 1] = '~';
        return Range.prefix(Bytes.of(prefix));
    }

    /** The first add of a counter would create the cell, so its TTL stays. */
    void add(Bytes key, long delta, Options options) {
        if (options.number("at_least").or(() -> options.number("at_most")).isPresent()) {
            throw new IllegalArgumentException("a spread add must not have bounds; use add instead");
        }
        adds.merge(key.requireKey(), new Addition(BigInteger.valueOf(delta), options.text("ttl")),
                (first, next) -> new Addition(first.delta().add(next.delta()), first.ttl()));
    }

    boolean isEmpty() {
        return adds.isEmpty();
    }

    /** Adds up a counter's scanned cells and its buffered add. */
    long total(Bytes key, Stream<Entry> cells) {
        BigInteger pending = adds.containsKey(key) ? adds.get(key).delta() : BigInteger.ZERO;
        return fitting(key, cells.map(cell -> valueOf(key, cell)).reduce(pending, BigInteger::add));
    }

    Stream<Operation> operations() {
        return adds.entrySet().stream().map(add -> {
            ObjectNode fields = Json.keyed(add.getKey()).put("delta", fitting(add.getKey(), add.getValue().delta()));
            add.getValue().ttl().ifPresent(ttl -> fields.put("ttl", ttl));
            return new Operation(Operation.Kind.ADD_SPREAD, add.getKey(), fields);
        });
    }

    private static BigInteger valueOf(Bytes key, Entry cell) {
        try {
            return BigInteger.valueOf(KeyWrites.parseCounter(cell.bytes().toString()));
        } catch (NumberFormatException e) {
            String message = "cannot read the total of " + key + ": a cell is not a 64-bit integer in decimal text";
            throw Failure.local(ErrorCode.NOT_AN_INTEGER, message).about(key).toException();
        }
    }

    private static long fitting(Bytes key, BigInteger sum) {
        if (sum.bitLength() >= Long.SIZE) {
            String message = "the sum of counter " + key + " does not fit in 64 bits";
            throw Failure.local(ErrorCode.INTEGER_OVERFLOW, message).about(key).toException();
        }
        return sum.longValue();
    }
}
