package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/**
 * A read-only view of a range at one point in time. It has every write that was acknowledged before it, and never part
 * of a transaction. Its reads are confined to its range, have no limit on their size, and conflict with nothing. It is
 * thread-safe, and has the timeout of the client that opened it.
 *
 * <p>A snapshot ends five minutes after its last read, unless the cluster sets {@code snapshot_ttl_ms}, or if a node
 * that holds it stops. Its reads then fail with {@link ErrorCode#SNAPSHOT_ENDED}. Close it soon, because the nodes
 * retain overwritten data for it.
 */
public final class Snapshot extends RangeReader implements AutoCloseable {
    private static final long CLOSE_MS_MAX = 2000;

    private final Source source;
    private final Duration timeout;
    private final JsonNode opened;
    private final Runnable onClientClose = this::release;
    private Future<?> expiry;
    /** Null while the snapshot is open. */
    private volatile CompletableFuture<Void> released;

    private Snapshot(Source current, Duration timeout, JsonNode opened) {
        this.timeout = timeout;
        this.opened = opened;
        source = current.in(opened.path("snapshot").asText());
        extend();
    }

    /** Returns the point in time. The snapshot has a write if and only if the write's version is at most this. */
    public long version() {
        return opened.path("version").asLong();
    }

    /**
     * Returns the shards that were unavailable. A read that needs one fails with {@link ErrorCode#SNAPSHOT_ENDED}, so
     * no read omits a key.
     */
    public List<Integer> missingShards() {
        return Json.elements(opened, "missing_shards").map(JsonNode::asInt).toList();
    }

    /** Releases the snapshot, as closing the client does. It never fails, because a snapshot also expires. */
    @Override
    public void close() {
        Background.isDoneWithin(release(), CLOSE_MS_MAX);
    }

    static Snapshot open(Krita client, Request request) {
        Cluster cluster = client.source().cluster();
        JsonNode opened = client.source().openSnapshot(client.call(), request);
        Snapshot snapshot = new Snapshot(client.source(), client.timeout(), opened);
        cluster.lifetime().onClose(snapshot.onClientClose);
        return snapshot;
    }

    @Override
    Source source() {
        return source;
    }

    @Override
    Call call() {
        if (released != null) {
            throw Failure.local(ErrorCode.SNAPSHOT_ENDED, "the snapshot is closed or has expired").toException();
        }
        extend();
        return source.cluster().call(timeout);
    }

    /** The client must not retain a snapshot that is never closed. */
    private synchronized void extend() {
        if (expiry != null) {
            expiry.cancel(false);
        }
        expiry = Background.schedule(opened.path("ttl_ms").asLong(), onClientClose);
    }

    private synchronized Future<?> release() {
        if (released == null) {
            expiry.cancel(false);
            source.cluster().lifetime().forget(onClientClose);
            released = source.cluster().releaseSnapshot(source.snapshot());
        }
        return released;
    }
}
