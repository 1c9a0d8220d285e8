package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.ByteArrayOutputStream;
import java.math.BigDecimal;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.TreeSet;

/**
 * What a call writes, or the request of a transaction: that by which an idempotency key recognizes a repeat. All
 * clients follow the format in {@code docs/internals/client_rules.md}.
 */
record Digest(String kind, Bytes key, Bytes payload, String detail) {
    static Digest ofRequest(Bytes request) {
        return new Digest("transact", Bytes.EMPTY, request, "");
    }

    static Digest ofWrite(String kind, Bytes key, Bytes payload, Options options) {
        return new Digest(kind, key, payload, options.text("ttl").or(() -> options.text("group")).orElse(""));
    }

    String hex() {
        ByteArrayOutputStream out = new ByteArrayOutputStream();
        sized(out, kind.getBytes(UTF_8));
        sized(out, key.array());
        sized(out, detail.getBytes(UTF_8));
        JsonNode json = Json.parse(payload.array());
        if (json == null || json.isMissingNode()) {
            sized(out, payload.array());
        } else {
            out.writeBytes(canonical(new StringBuilder(), json).toString().getBytes(UTF_8));
        }
        try {
            return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(out.toByteArray()));
        } catch (NoSuchAlgorithmException e) {
            throw new AssertionError("every Java platform has SHA-256", e);
        }
    }

    private static void sized(ByteArrayOutputStream out, byte[] bytes) {
        out.writeBytes((bytes.length + ":").getBytes(UTF_8));
        out.writeBytes(bytes);
    }

    private static StringBuilder canonical(StringBuilder out, JsonNode json) {
        if (json.isObject()) {
            TreeSet<String> names = new TreeSet<>();
            json.fieldNames().forEachRemaining(names::add);
            out.append('{');
            names.forEach(name -> canonical(quoted(out, name), json.get(name)));
            return out.append('}');
        }
        if (json.isArray()) {
            out.append('[');
            json.forEach(item -> canonical(out, item));
            return out.append(']');
        }
        if (json.isNumber()) {
            BigDecimal number = json.decimalValue().stripTrailingZeros();
            return out.append(number.signum() == 0 ? "+e0;" : (number.signum() < 0 ? "" : "+")
                    + number.unscaledValue() + "e" + ((long) number.precision() - number.scale()) + ";");
        }
        return json.isTextual() ? quoted(out, json.textValue()) : out.append(json.asText());
    }

    private static StringBuilder quoted(StringBuilder out, String text) {
        return out.append('s').append(text.getBytes(UTF_8).length).append(':').append(text);
    }
}
