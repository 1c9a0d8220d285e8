package io.krita.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.util.RawValue;
import java.time.Duration;
import java.util.List;
import java.util.Optional;

/**
 * The application's idempotency keys. Each is recorded as a marker: an ordinary key that the operation {@code once}
 * commits with the work. So it holds for every token and language, and also in a restored or promoted cluster.
 */
record Markers(Source source, Transactor transactor, String prefix, Duration ttl) {
    /**
     * What a key stands for.
     *
     * @param fields the request or the writes of {@code once}; empty if the node compares the commit's own writes
     * @param returned the type of the result, if a repeat returns that
     */
    record Subject<T>(ObjectNode fields, Optional<Class<T>> returned) {
        /** For a transaction that does not read. */
        static <T> Subject<T> ownWrites() {
            return new Subject<>(Json.object(), Optional.empty());
        }

        static <T> Subject<T> write(Operation.Kind kind, Bytes key, ObjectNode arguments) {
            Operation write = new Operation(kind, key, Json.keyed(key).setAll(arguments));
            return new Subject<>(Json.object("writes", Operation.batch(List.of(write)).get("operations")),
                    Optional.empty());
        }

        static <T> Subject<T> request(Bytes json, Optional<Class<T>> returned) {
            return new Subject<>(Json.object().putRawValue("request", new RawValue(json.text())), returned);
        }
    }

    /** Runs a transaction, at most once if the options have an idempotency key. */
    <T, X extends Exception> T transact(Call call, Transaction.Computation<T, X> body, Options options,
            Subject<T> subject) throws X {
        if (options.applicationKey().isEmpty()) {
            return transactor.run(call, body, options.fencingLock());
        }
        Bytes marker = Bytes.of(prefix + options.applicationKey().get());
        ObjectNode fields = Json.keyed(marker).put("ttl", Json.duration(ttl)).setAll(subject.fields);
        Operation check = new Operation(Operation.Kind.ONCE, marker, fields.deepCopy().put("check_only", true));
        Transaction.Computation<T, X> marked = transaction -> {
            T result = runBody(body, transaction);
            Operation once = new Operation(Operation.Kind.ONCE, marker, fields.deepCopy());
            transaction.mark(once);
            if (subject.returned.isEmpty() && !fields.has("writes")) {
                return result;
            }
            Bytes json = Json.encode(subject.returned.isPresent() ? source.mapper() : Json.MAPPER, result);
            once.fields().putRawValue("result", new RawValue(json.text()));
            // The first call returns the decoded result too, so that a repeat cannot differ.
            return subject.returned.isPresent() ? decode(json, subject) : result;
        };
        Runnable requireUnused =
                () -> source.cluster().fetch(call, Coordinators.batch(source.cluster(), List.of(check)));
        try {
            if (fields.has("request")) {
                requireUnused.run();
            }
            try {
                return transactor.run(call, marked, options.fencingLock());
            } catch (Exception e) {
                // The function may have failed on what a concurrent call with this key has written.
                if (!subject.fields.isEmpty() && Transactor.mayDependOnData(e)) {
                    requireUnused.run();
                }
                throw e;
            }
        } catch (NotAppliedException e) {
            Optional<String> first = Json.text(e.failure().details(), "result_json");
            if (first.isPresent() && subject.returned.isPresent()) {
                return decode(Bytes.of(first.get()), subject);
            }
            AlreadyAppliedException.throwIfReported(e);
            throw e;
        }
    }

    boolean exists(Call call, String key) {
        Bytes marker = Bytes.of(prefix + key);
        return source.getTogether(call, List.of(marker)).get(marker).isPresent();
    }

    private static <T, X extends Exception> T runBody(Transaction.Computation<T, X> body, Transaction transaction)
            throws X {
        try {
            return body.run(transaction);
        } catch (KritaException e) {
            if (e.code() != ErrorCode.ALREADY_APPLIED) {
                throw e;
            }
            // The caller would take the transaction for done.
            String message = "cannot commit: the function must handle this exception of an inner call: " + e;
            throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
        }
    }

    private <T> T decode(Bytes json, Subject<T> subject) {
        return new Entry(Bytes.EMPTY, json, 0, 0, source.mapper()).json(subject.returned.orElseThrow());
    }
}
