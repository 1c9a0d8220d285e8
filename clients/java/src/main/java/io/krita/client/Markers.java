package io.krita.client;

import java.time.Duration;
import java.util.List;

/**
 * The application's idempotency keys. Each is recorded as a marker: an ordinary key that commits with the work. So it
 * holds for every token and language, and also in a restored or promoted cluster.
 */
record Markers(Source source, Transactor transactor, String prefix, Duration ttl) {
    private static final Bytes VALUE = Bytes.of("1");

    /** Runs a transaction, at most once if the options have an idempotency key. */
    <T, X extends Exception> T transact(Call call, Transaction.Computation<T, X> body, Options options) throws X {
        if (options.applicationKey().isEmpty()) {
            return transactor.run(call, body, options.fencingLock());
        }
        String key = options.applicationKey().get();
        Transaction.Computation<T, X> marked = transaction -> {
            if (transaction.get(markerOf(key)).isPresent()) {
                throw new AlreadyAppliedException(key);
            }
            T result;
            try {
                result = body.run(transaction);
            } catch (AlreadyAppliedException e) {
                // The caller would take the transaction for done.
                String message = "cannot commit: the function must handle this exception of an inner call: " + e;
                throw Failure.local(ErrorCode.INVALID_ARGUMENT, message).toException();
            }
            transaction.put(markerOf(key), VALUE, Options.ttl(ttl));
            return result;
        };
        try {
            return transactor.run(call, marked, options.fencingLock());
        } catch (OutcomeUnknownException e) {
            throw withMarker(e, key);
        } catch (Exception e) {
            // A concurrent call with this key may have caused the failure, for example by acknowledging the job.
            if (Transactor.mayDependOnData(e) && exists(call, key)) {
                throw new AlreadyAppliedException(key);
            }
            throw e;
        }
    }

    boolean exists(Call call, String key) {
        Bytes marker = markerOf(key);
        return source.getTogether(call, List.of(marker)).get(marker).isPresent();
    }

    /** A commit that is resolved as not applied may have lost to a repetition of its call. */
    private OutcomeUnknownException withMarker(OutcomeUnknownException unknown, String key) {
        return new OutcomeUnknownException(unknown.getCause(), call -> {
            try {
                boolean isApplied = unknown.resolve(call);
                if (!isApplied && exists(call, key)) {
                    throw new AlreadyAppliedException(key);
                }
                return isApplied;
            } catch (OutcomeUnknownException e) {
                throw withMarker(e, key);
            } catch (NotAppliedException e) {
                throw withMarker(new OutcomeUnknownException(e, unknown::resolve), key);
            }
        });
    }

    private Bytes markerOf(String key) {
        return Bytes.of(prefix + key);
    }
}
