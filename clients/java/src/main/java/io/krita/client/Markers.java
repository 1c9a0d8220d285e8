package io.krita.client;

import java.time.Duration;
import java.util.List;
import java.util.Optional;

/**
 * The application's idempotency keys. Each is recorded as a marker: an ordinary key that commits with the work. So it
 * holds for every token and language, and also in a restored or promoted cluster.
 */
record Markers(Source source, Transactor transactor, String prefix, Duration ttl) {
    /** The marker of release 0.4.0 and earlier, which matches every request. */
    private static final String NO_DIGEST = "1";
    private static final int RESULT_BYTES_MAX = 64 << 10;

    /**
     * Runs a transaction, at most once if the options have an idempotency key.
     *
     * @param stored the type of the result if the marker stores it, after the digest and a space
     */
    <T, X extends Exception> T transact(Call call, Transaction.Computation<T, X> body, Options options, Digest request,
            Optional<Class<T>> stored) throws X {
        if (options.applicationKey().isEmpty()) {
            return transactor.run(call, body, options.fencingLock());
        }
        String key = options.applicationKey().get();
        String digest = request.hex();
        Transaction.Computation<T, X> marked = transaction -> {
            Optional<Entry> found = transaction.get(markerOf(key));
            if (found.isPresent()) {
                return repeat(key, digest, found.get(), stored);
            }
            T result;
            try {
                result = body.run(transaction);
            } catch (AlreadyAppliedException e) {
                // The caller would take the transaction for done.
                String message = "cannot commit: the function must handle this exception of an inner call: " + e;
                throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
            }
            if (stored.isEmpty()) {
                transaction.put(markerOf(key), Bytes.of(digest), Options.ttl(ttl));
                return result;
            }
            Bytes json = Json.encode(source.mapper(), result);
            if (json.size() > RESULT_BYTES_MAX) {
                throw new IllegalArgumentException("the result of a request must have at most 64 KiB as JSON");
            }
            transaction.put(markerOf(key), Bytes.of(digest + " " + json.text()), Options.ttl(ttl));
            // The first call returns the decoded result too, so that a repeat cannot differ.
            return decode(json, stored.get());
        };
        try {
            return transactor.run(call, marked, options.fencingLock());
        } catch (OutcomeUnknownException e) {
            throw withMarker(e, key, digest);
        } catch (Exception e) {
            // A concurrent call with this key may have caused the failure, for example by acknowledging the job.
            Optional<Entry> found = Transactor.mayDependOnData(e) ? read(call, key) : Optional.empty();
            if (found.isPresent()) {
                return repeat(key, digest, found.get(), stored);
            }
            throw e;
        }
    }

    Optional<Entry> read(Call call, String key) {
        Bytes marker = markerOf(key);
        return source.getTogether(call, List.of(marker)).get(marker);
    }

    /** Returns or throws the outcome of a call that has found a marker. */
    private <T> T repeat(String key, String digest, Entry found, Optional<Class<T>> stored) {
        String[] parts = found.text().split(" ", 2);
        if (!parts[0].equals(digest) && !parts[0].equals(NO_DIGEST)) {
            throw new KeyReusedException(key);
        }
        if (parts.length == 1 || stored.isEmpty()) {
            throw new AlreadyAppliedException(key);
        }
        return decode(Bytes.of(parts[1]), stored.get());
    }

    private <T> T decode(Bytes json, Class<T> type) {
        return new Entry(Bytes.EMPTY, json, 0, 0, source.mapper()).json(type);
    }

    /** A commit that is resolved as not applied may have lost to a repetition of its call. */
    private OutcomeUnknownException withMarker(OutcomeUnknownException unknown, String key, String digest) {
        return new OutcomeUnknownException(unknown.getCause(), call -> {
            try {
                boolean isApplied = unknown.resolve(call);
                if (!isApplied) {
                    read(call, key).ifPresent(found -> repeat(key, digest, found, Optional.empty()));
                }
                return isApplied;
            } catch (KeyReusedException e) {
                throw e;
            } catch (OutcomeUnknownException e) {
                throw withMarker(e, key, digest);
            } catch (NotAppliedException e) {
                throw withMarker(new OutcomeUnknownException(e, unknown::resolve), key, digest);
            }
        });
    }

    private Bytes markerOf(String key) {
        return Bytes.of(prefix + key);
    }
}
