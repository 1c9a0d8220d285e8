package io.krita.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/**
 * Consecutive keys.
 *
 * @param start the first key of the range, or empty for no lower bound
 * @param end the first key after the range, or empty for no upper bound
 */
public record Range(Bytes start, Bytes end) {
    /** All keys. */
    public static final Range ALL = new Range(Bytes.EMPTY, Bytes.EMPTY);

    /** The start of a range delete that has no lower bound. */
    public static final Bytes FIRST_KEY = Bytes.of("\0");

    /** The end of a range delete that has no upper bound. It follows the greatest key. */
    public static final Bytes END_OF_KEYS = new Bytes("\377".repeat(4097).getBytes(StandardCharsets.ISO_8859_1));

    /** Checks that the range does not end before its start. */
    public Range {
        if (start.compareTo(end) > 0 && !end.isEmpty()) {
            throw new IllegalArgumentException("a range must not end before its start");
        }
    }

    /** Returns the keys from {@code start}, inclusive, to {@code end}, exclusive. */
    public static Range between(String start, String end) {
        return new Range(Bytes.of(start), Bytes.of(end));
    }

    /** Returns the keys that start with a prefix. */
    public static Range prefix(String prefix) {
        return prefix(Bytes.of(prefix));
    }

    /** Returns the keys that start with a binary prefix. */
    public static Range prefix(Bytes prefix) {
        for (int last = prefix.size() - 1; last >= 0; last--) {
            if (prefix.array()[last] != (byte) 0xff) {
                byte[] end = Arrays.copyOf(prefix.array(), last + 1);
                end[last]++;
                return new Range(prefix, new Bytes(end));
            }
        }
        return new Range(prefix, Bytes.EMPTY);
    }

    /** Returns whether a key is in the range. */
    public boolean contains(Bytes key) {
        return key.compareTo(start) >= 0 && (end.isEmpty() || key.compareTo(end) < 0);
    }

    boolean isEmpty() {
        return !contains(start);
    }

    ObjectNode toJson() {
        return Json.object().put("start_base64", start.array()).put("end_base64", end.array());
    }
}
