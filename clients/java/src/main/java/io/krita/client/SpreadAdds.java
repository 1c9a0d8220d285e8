package io.krita.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.math.BigInteger;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * The adds of one attempt to spread counters. Until the commit, those to one counter are buffered writes of an own
 * cell, so every read of a range sees them. That key is never stored: the commit sends its value as one spread add.
 */
final class SpreadAdds {
    private record Counter(Bytes name, Optional<String> ttl) {}

    private final Map<Bytes, KeyWrites> writes;
    private final Map<Bytes, Counter> byOwnCell = new LinkedHashMap<>();

    /** Creates an empty set of adds, which buffers them in the attempt's {@code writes}. */
    SpreadAdds(Map<Bytes, KeyWrites> writes) {
        this.writes = writes;
    }

    /** Returns the range of a counter's cells. */
    static Range cellsOf(Bytes key) {
        return Range.prefix(withSuffix(key, "{~"));
    }

    /** Adds up a counter's scanned cells. Only the result must fit in 64 bits. */
    static long total(Bytes key, Stream<Entry> cells) {
        BigInteger sum = cells.map(cell -> valueOf(key, cell.bytes())).reduce(BigInteger.ZERO, BigInteger::add);
        if (sum.bitLength() >= Long.SIZE) {
            String message = "the sum of counter " + key + " does not fit in 64 bits";
            throw Failure.local(ErrorCode.INTEGER_OVERFLOW, message).about(key).toException();
        }
        return sum.longValue();
    }

    /** Only the first add can create the counter, so its TTL stays. */
    void add(Bytes key, long delta, Options options) {
        if (options.number("at_least").or(() -> options.number("at_most")).isPresent()) {
            throw new IllegalArgumentException("a spread add must not have bounds; use add instead");
        }
        Bytes cell = withSuffix(key, "{~own}");
        KeyWrites buffered = writes.computeIfAbsent(cell, KeyWrites::new);
        if (byOwnCell.putIfAbsent(cell, new Counter(key, options.text("ttl"))) == null) {
            // The cell is known to be absent, so no read fetches it.
            buffered.delete(new Options());
        }
        buffered.add(delta, options);
    }

    boolean isOwnCell(Bytes key) {
        return byOwnCell.containsKey(key);
    }

    /** Returns the adds that commit the own cells, except those that the attempt has deleted. */
    Stream<Operation> operations() {
        return byOwnCell.entrySet().stream().flatMap(own -> writes.get(own.getKey()).read(Optional.empty())
                .map(value -> operation(own.getValue(), value)).stream());
    }

    private static Operation operation(Counter counter, Bytes value) {
        ObjectNode fields = Json.keyed(counter.name()).put("delta", valueOf(counter.name(), value).longValue());
        counter.ttl().ifPresent(ttl -> fields.put("ttl", ttl));
        return new Operation(Operation.Kind.ADD_SPREAD, counter.name(), fields);
    }

    private static Bytes withSuffix(Bytes key, String suffix) {
        byte[] joined = Arrays.copyOf(key.requireKey().array(), key.size() + suffix.length());
        System.arraycopy(Bytes.of(suffix).array(), 0, joined, key.size(), suffix.length());
        return Bytes.of(joined);
    }

    private static BigInteger valueOf(Bytes key, Bytes cell) {
        try {
            return BigInteger.valueOf(KeyWrites.parseCounter(cell.toString()));
        } catch (NumberFormatException e) {
            String message = "cannot read the total of " + key + ": a cell is not a 64-bit integer in decimal text";
            throw Failure.local(ErrorCode.NOT_AN_INTEGER, message).about(key).toException();
        }
    }
}
