package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.math.BigDecimal;
import java.util.List;
import java.util.Optional;

/**
 * What {@link KeyReader#aggregate} computes. It is immutable. Fields are named as in a {@link Filter}, and one with
 * {@code []} contributes each of its elements.
 *
 * <pre>{@code Aggregation.COUNT.groupBy("currency").sum("amount")}</pre>
 */
public final class Aggregation {
    /** Only counts the values, which every aggregation does. */
    public static final Aggregation COUNT = new Aggregation(Json.object());

    private final ObjectNode json;

    private Aggregation(ObjectNode json) {
        this.json = json;
    }

    /** Returns one group for each combination of these fields. A missing field is in the group of null. */
    public Aggregation groupBy(String... fields) {
        return with("group_by", fields);
    }

    /** Adds the numbers in each field. */
    public Aggregation sum(String... fields) {
        return with("sum", fields);
    }

    /** Averages the numbers in each field. */
    public Aggregation avg(String... fields) {
        return with("avg", fields);
    }

    /** Finds the least boolean, number or string in each field. */
    public Aggregation min(String... fields) {
        return with("min", fields);
    }

    /** Finds the greatest boolean, number or string in each field. */
    public Aggregation max(String... fields) {
        return with("max", fields);
    }

    /** Counts how often each field is present and not null. */
    public Aggregation countOf(String... fields) {
        return with("count_of", fields);
    }

    @Override
    public String toString() {
        return json.toString();
    }

    /** An empty range is not valid in a request, but still has its group. */
    ObjectNode toJson(Range range, Filter filter) {
        ObjectNode matches = !range.isEmpty() ? filter.toJson(range)
                : Filter.in("none", List.of()).toJson(new Range(range.start(), range.start().successor()));
        return matches.setAll(json);
    }

    static List<Group> groupsOf(JsonNode response) {
        return Json.elements(response, "groups").map(Group::new).toList();
    }

    private Aggregation with(String function, String... fields) {
        ObjectNode extended = json.deepCopy();
        List.of(fields).forEach(extended.withArray(function)::add);
        return new Aggregation(extended);
    }

    /**
     * The results for one key. Name a field with quotes only around the names that need them. A result that the
     * aggregation has not asked for throws {@link IllegalArgumentException}.
     */
    public static final class Group {
        private final JsonNode json;

        private Group(JsonNode json) {
            this.json = json;
        }

        /** Returns the group's value of a field in {@link Aggregation#groupBy}. */
        public JsonNode key(String field) {
            return result("key", field);
        }

        /** Returns the number of values, or of elements if the key names elements. */
        public long count() {
            return json.path("count").asLong();
        }

        /** Returns an exact sum. */
        public BigDecimal sum(String field) {
            return result("sum", field).decimalValue();
        }

        /** Returns an average, unless the field has no number. It is exact unless {@link #isRounded}. */
        public Optional<BigDecimal> avg(String field) {
            return present("avg", field).map(JsonNode::decimalValue);
        }

        /** Returns a minimum, unless the field has no value. */
        public Optional<JsonNode> min(String field) {
            return present("min", field);
        }

        /** Returns a maximum, unless the field has no value. */
        public Optional<JsonNode> max(String field) {
            return present("max", field);
        }

        /** Returns how often a field is present and not null. */
        public long countOf(String field) {
            return result("count_of", field).asLong();
        }

        /** Returns whether an average has no finite decimal form, and is rounded to 34 significant digits. */
        public boolean isRounded(String field) {
            return Json.elements(json, "rounded").anyMatch(name -> name.asText().equals(field));
        }

        @Override
        public String toString() {
            return json.toString();
        }

        private Optional<JsonNode> present(String function, String field) {
            return Optional.of(result(function, field)).filter(value -> !value.isNull());
        }

        private JsonNode result(String function, String field) {
            JsonNode result = json.path(function).get(field);
            if (result == null) {
                throw new IllegalArgumentException("the group has no " + function + " of the field " + field);
            }
            return result;
        }
    }
}
