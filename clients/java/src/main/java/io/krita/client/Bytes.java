package io.krita.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Optional;
import java.util.stream.IntStream;

/** An immutable key or value. Its natural order, by unsigned bytes, is the order of keys in Krita. */
public final class Bytes implements Comparable<Bytes> {
    /** The sequence of length 0. */
    public static final Bytes EMPTY = new Bytes(new byte[0]);

    private static final int KEY_BYTES_MAX = 4096;

    private final byte[] bytes;

    /** Takes ownership of the array. */
    Bytes(byte[] bytes) {
        this.bytes = bytes;
    }

    /** Copies an array. */
    public static Bytes of(byte[] bytes) {
        return new Bytes(bytes.clone());
    }

    /**
     * Encodes text as UTF-8.
     *
     * @throws IllegalArgumentException if the text has an unpaired surrogate
     */
    public static Bytes of(String text) {
        byte[] encoded = text.getBytes(UTF_8);
        // The encoder substitutes a question mark, which would make different keys equal.
        if (!new String(encoded, UTF_8).equals(text)) {
            throw new IllegalArgumentException("text must not contain an unpaired surrogate: pass bytes instead");
        }
        return new Bytes(encoded);
    }

    /** Returns the number of bytes. */
    public int size() {
        return bytes.length;
    }

    /** Returns whether the size is 0. */
    public boolean isEmpty() {
        return bytes.length == 0;
    }

    /** Returns a copy of the bytes. */
    public byte[] toArray() {
        return bytes.clone();
    }

    /**
     * Decodes the bytes as UTF-8.
     *
     * @throws IllegalStateException if they are not UTF-8
     */
    public String text() {
        return decode().orElseThrow(() -> new IllegalStateException("cannot decode bytes that are not UTF-8"));
    }

    @Override
    public int compareTo(Bytes other) {
        return Arrays.compareUnsigned(bytes, other.bytes);
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Bytes that && Arrays.equals(bytes, that.bytes);
    }

    @Override
    public int hashCode() {
        return Arrays.hashCode(bytes);
    }

    /** Returns the text, or hexadecimal digits after {@code 0x} if the bytes are not UTF-8. */
    @Override
    public String toString() {
        return decode().orElseGet(() -> "0x" + HexFormat.of().formatHex(bytes));
    }

    /** Returns the array itself, which the caller must not change. */
    byte[] array() {
        return bytes;
    }

    /** Keys in URLs are always encoded, because proxies rewrite paths such as {@code a/../b}. */
    String base64Url() {
        return Base64.getUrlEncoder().withoutPadding().encodeToString(bytes);
    }

    /** Returns the lowest key above this one. */
    Bytes successor() {
        return new Bytes(Arrays.copyOf(bytes, bytes.length + 1));
    }

    boolean mayHaveHashTag() {
        return IntStream.range(0, bytes.length).anyMatch(index -> bytes[index] == '{');
    }

    /** Returns the bytes between the first opening brace and the next closing one, unless there are none. */
    Optional<Bytes> hashTag() {
        String text = new String(bytes, ISO_8859_1);
        int start = text.indexOf('{') + 1;
        int end = text.indexOf('}', start);
        return start > 0 && end > start
                ? Optional.of(new Bytes(Arrays.copyOfRange(bytes, start, end))) : Optional.empty();
    }

    boolean isKey() {
        return !isEmpty() && size() <= KEY_BYTES_MAX;
    }

    /** Fails as a node would. A key that is far too long for a URL would not reach the node's own check. */
    Bytes requireKey() {
        if (!isKey()) {
            String message = "a key must be 1 to " + KEY_BYTES_MAX + " bytes, not " + size();
            throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
        }
        return this;
    }

    private Optional<String> decode() {
        try {
            return Optional.of(UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString());
        } catch (CharacterCodingException e) {
            return Optional.empty();
        }
    }
}
