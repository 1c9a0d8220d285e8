package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.NullNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.node.TextNode;
import java.math.BigDecimal;
import java.time.Instant;
import java.util.Collection;
import java.util.Objects;

/**
 * A condition on JSON values, which the servers evaluate. A field is a path such as {@code address.city}. A constant is
 * a string, a finite number, a boolean, null or a time. Constants are never parsed, so they may come from users.
 *
 * <p>A time is an {@code Instant}, {@code OffsetDateTime}, {@code ZonedDateTime}, {@code Date} or {@code Calendar}. It
 * compares by instant with strings in RFC 3339 form, and not with numbers.
 *
 * <pre>{@code Filter.eq("state", "paid").and(Filter.gt("total", new BigDecimal("9.99")))}</pre>
 */
public final class Filter {
    /** Selects every key of a range. */
    public static final Filter ALL = new Filter(NullNode.getInstance());

    private final JsonNode json;

    private Filter(JsonNode json) {
        this.json = json;
    }

    /** Matches if the field equals the constant. */
    public static Filter eq(String field, Object value) {
        return comparison("eq", field, value);
    }

    /** Matches if the field differs from the constant. */
    public static Filter ne(String field, Object value) {
        return comparison("ne", field, value);
    }

    /** Matches if the field is less than the constant. */
    public static Filter lt(String field, Object value) {
        return comparison("lt", field, value);
    }

    /** Matches if the field is at most the constant. */
    public static Filter le(String field, Object value) {
        return comparison("le", field, value);
    }

    /** Matches if the field is greater than the constant. */
    public static Filter gt(String field, Object value) {
        return comparison("gt", field, value);
    }

    /** Matches if the field is at least the constant. */
    public static Filter ge(String field, Object value) {
        return comparison("ge", field, value);
    }

    /** Matches if the field is an array that contains the constant. */
    public static Filter contains(String field, Object value) {
        return comparison("contains", field, value);
    }

    /** Matches if the field equals one of the constants. */
    public static Filter in(String field, Collection<?> values) {
        ObjectNode operands = on(field);
        operands.putArray("values").addAll(values.stream().map(Filter::constant).toList());
        return of("in", operands);
    }

    /** Matches if the field is a string with this prefix. */
    public static Filter startsWith(String field, String prefix) {
        return of("starts_with", on(field).put("prefix", prefix));
    }

    /** Matches if the field is present. */
    public static Filter exists(String field) {
        return of("exists", on(field));
    }

    /** Matches if a filter other than {@link #ALL} does not. */
    public static Filter not(Filter filter) {
        return of("not", filter.operand());
    }

    /**
     * Takes a whole filter as text, such as {@code state = "paid" and total > 10}. The servers parse it, so it cannot
     * be combined with other filters. Never build the text from a user's input.
     */
    public static Filter expression(String text) {
        return new Filter(TextNode.valueOf(Options.notEmpty(text, "a filter")));
    }

    /** Matches if both filters do. */
    public Filter and(Filter other) {
        if (this == ALL) {
            return other;
        }
        return other == ALL ? this : join("and", other);
    }

    /** Matches if either filter does. */
    public Filter or(Filter other) {
        return this == ALL || other == ALL ? ALL : join("or", other);
    }

    @Override
    public String toString() {
        return json.toString();
    }

    /** Returns the fields of a query that select the matches in a range. */
    ObjectNode toJson(Range range) {
        return this == ALL ? range.toJson() : range.toJson().set("where", json);
    }

    /** Keeps a chain flat, because the servers limit the depth of a filter. */
    private Filter join(String operator, Filter other) {
        ArrayNode operands = Json.MAPPER.createArrayNode();
        if (json.get(operator) instanceof ArrayNode earlier) {
            operands.addAll(earlier);
        } else {
            operands.add(operand());
        }
        return of(operator, operands.add(other.operand()));
    }

    private JsonNode operand() {
        if (!json.isObject()) {
            throw new IllegalArgumentException("cannot combine an expression with other filters, or negate it or ALL");
        }
        return json;
    }

    private static Filter of(String operator, JsonNode operands) {
        return new Filter(Json.object(operator, operands));
    }

    private static ObjectNode on(String field) {
        return Json.object().put("field", Objects.requireNonNull(field, "field"));
    }

    private static Filter comparison(String operator, String field, Object value) {
        return of(operator, on(field).set("value", constant(value)));
    }

    private static JsonNode constant(Object value) {
        if (value instanceof Number) {
            // This rejects NaN, which Jackson would write as a string.
            return Json.MAPPER.getNodeFactory().numberNode(new BigDecimal(value.toString()));
        }
        if (value == null || value instanceof String || value instanceof Boolean) {
            return Json.MAPPER.valueToTree(value);
        }
        Instant time = Times.instantOf(value).orElseThrow(() -> new IllegalArgumentException(
                "a constant must be a string, a number, a boolean, null or a time with a zone, such as an Instant, not "
                        + value.getClass().getName()));
        return Json.object().put("time", Times.format(time));
    }
}
