package io.krita.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.function.UnaryOperator;
import java.util.stream.Stream;

/** A transaction's buffered writes to one key. A commit takes one operation per key, so they are folded into one. */
final class KeyWrites {
    /** A write, as a function of the key's state. */
    private interface Step extends UnaryOperator<State> {}

    /** A null value means that the key is absent. With neither {@code ttl} nor {@code keepsTtl}, it never expires. */
    private record State(Bytes value, String ttl, boolean keepsTtl) {}

    /** A null bound is open. */
    private record Add(Bytes key, long delta, Long atLeast, Long atMost, String ttl) implements Step {
        @Override
        public State apply(State state) {
            long sum;
            try {
                sum = Math.addExact(state.value() == null ? 0 : parseCounter(state.value().toString()), delta);
            } catch (NumberFormatException e) {
                throw failure(ErrorCode.NOT_AN_INTEGER, "its value is not a 64-bit integer in decimal text");
            } catch (ArithmeticException e) {
                throw failure(ErrorCode.INTEGER_OVERFLOW, "the sum does not fit in 64 bits");
            }
            if ((atLeast != null && sum < atLeast) || (atMost != null && sum > atMost)) {
                throw failure(ErrorCode.OUT_OF_BOUNDS, "the sum would violate a bound");
            }
            Bytes text = Bytes.of(Long.toString(sum));
            return state.value() == null ? new State(text, ttl, false) : new State(text, state.ttl(), state.keepsTtl());
        }

        /** The combined sum is within its bounds if and only if each intermediate sum is within those of its add. */
        Add followedBy(Add next) {
            return new Add(key, Math.addExact(delta, next.delta),
                    bounds(atLeast, next.delta, next.atLeast).max(Long::compare).orElse(null),
                    bounds(atMost, next.delta, next.atMost).min(Long::compare).orElse(null), ttl);
        }

        boolean isSatisfiable() {
            return atLeast == null || atMost == null || atLeast <= atMost;
        }

        Operation toOperation() {
            ObjectNode fields = Json.keyed(key).put("delta", delta);
            Optional.ofNullable(atLeast).ifPresent(bound -> fields.put("at_least", bound));
            Optional.ofNullable(atMost).ifPresent(bound -> fields.put("at_most", bound));
            Optional.ofNullable(ttl).ifPresent(duration -> fields.put("ttl", duration));
            return new Operation(Operation.Kind.ADD, key, fields);
        }

        private static Stream<Long> bounds(Long earlier, long shift, Long own) {
            Stream<Long> shifted = Stream.ofNullable(earlier).map(bound -> Math.addExact(bound, shift));
            return Stream.concat(shifted, Stream.ofNullable(own));
        }

        private NotAppliedException failure(ErrorCode code, String reason) {
            return Failure.local(code, "cannot add to " + key + ": " + reason).about(key).toException();
        }
    }

    private final Bytes key;
    private final List<Step> steps = new ArrayList<>();
    /** Conditions refer to the key as it was before the transaction. */
    private final Set<Long> expectedVersions = new HashSet<>();
    private int lastReplacement = -1;

    KeyWrites(Bytes key) {
        this.key = key;
    }

    void put(Bytes value, Options options) {
        State fresh = new State(value, options.text("ttl").orElse(null), false);
        replace(state -> options.keepsTtl() ? new State(value, state.ttl(), state.keepsTtl()) : fresh, options);
    }

    void delete(Options options) {
        replace(state -> new State(null, null, false), options);
    }

    void add(long delta, Options options) {
        steps.add(new Add(key, delta, options.number("at_least").orElse(null), options.number("at_most").orElse(null),
                options.text("ttl").orElse(null)));
    }

    /** Whether the key's new value depends on its stored value. */
    boolean needsStored() {
        return lastReplacement < 0;
    }

    /** Returns the value that the transaction sees. {@code stored} matters only if {@link #needsStored}. */
    Optional<Bytes> read(Optional<Entry> stored) {
        return Optional.ofNullable(fold(Math.max(0, lastReplacement), stored).value());
    }

    /** Returns one operation with the effect of all writes, unless that requires reading the key. */
    Optional<Operation> withoutReading() {
        if (needsStored()) {
            try {
                Optional<Add> sum = steps.stream().map(Add.class::cast).reduce(Add::followedBy);
                return sum.filter(Add::isSatisfiable).map(Add::toOperation);
            } catch (ArithmeticException e) {
                return Optional.empty();
            }
        }
        if (steps.get(0) instanceof Add || expectedVersions.size() > 1) {
            return Optional.empty();
        }
        return Optional.of(encode(fold(0, Optional.empty()), expectedVersions.stream().findAny()));
    }

    /** Returns the operation that has the effect of all writes, on the condition that the key is unchanged. */
    Operation after(Optional<Entry> stored) {
        long version = Entry.versionOf(stored);
        if (expectedVersions.stream().anyMatch(expected -> expected != version)) {
            String message = "the condition on " + key + " does not hold: its version is " + version;
            ObjectNode details = Json.object().put("current_version", version);
            throw Failure.local(ErrorCode.CONDITION_FAILED, message, details).about(key).toException();
        }
        return encode(fold(0, stored), Optional.of(version));
    }

    private void replace(Step step, Options options) {
        options.expectedVersion().ifPresent(expectedVersions::add);
        lastReplacement = steps.size();
        steps.add(step);
    }

    private State fold(int from, Optional<Entry> stored) {
        State state = new State(stored.map(Entry::bytes).orElse(null), null, true);
        for (Step step : steps.subList(from, steps.size())) {
            state = step.apply(state);
        }
        return state;
    }

    private Operation encode(State state, Optional<Long> expectedVersion) {
        Operation operation =
                state.value() == null ? Operation.on(Operation.Kind.DELETE, key) : Operation.put(key, state.value());
        if (state.keepsTtl()) {
            operation.fields().put("keep_ttl", true);
        } else if (state.ttl() != null) {
            operation.fields().put("ttl", state.ttl());
        }
        expectedVersion.ifPresent(version -> operation.fields().put("if_version", version));
        return operation;
    }

    /** Like the servers, this rejects a plus sign and leading zeros. */
    static long parseCounter(String text) {
        long counter = Long.parseLong(text);
        if (!Long.toString(counter).equals(text)) {
            throw new NumberFormatException();
        }
        return counter;
    }
}
