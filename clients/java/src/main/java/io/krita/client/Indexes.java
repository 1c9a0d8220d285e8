package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.List;
import java.util.UUID;

/** Manages secondary indexes. Creating or dropping one needs the admin permission on its prefix. */
public final class Indexes {
    private static final long POLL_MS = 100;

    /** Which keys must differ in an index's fields. A violation fails with {@link ErrorCode#UNIQUE_VIOLATION}. */
    public enum Uniqueness {
        /** None. */
        NONE,
        /** All keys with the prefix. */
        GLOBAL,
        /** Those with the same hash tag, which saves a commit. */
        PER_TAG
    }

    /**
     * An index on the JSON values under a prefix.
     *
     * @param name identifies it in the cluster
     * @param prefix of the keys that it covers
     * @param fields up to 8, in the order in which the index sorts by them. One may have {@code []}.
     * @param uniqueness which keys must differ in the fields
     * @param isPerTag whether it speeds up only queries inside one hash tag, which costs less
     */
    public record Definition(String name, Bytes prefix, List<String> fields, Uniqueness uniqueness, boolean isPerTag) {
        /** Copies the fields. A unique index is per tag exactly if its uniqueness is. */
        public Definition {
            fields = List.copyOf(fields);
            isPerTag = uniqueness == Uniqueness.NONE ? isPerTag : uniqueness == Uniqueness.PER_TAG;
        }

        /** Defines an index that is per tag only if its uniqueness is. */
        public Definition(String name, Bytes prefix, List<String> fields, Uniqueness uniqueness) {
            this(name, prefix, fields, uniqueness, false);
        }

        /** Returns a copy that is per tag. If it is unique, only keys with the same tag must differ. */
        public Definition perTag() {
            boolean isUnique = uniqueness != Uniqueness.NONE;
            return isUnique ? uniquePerTag() : new Definition(name, prefix, fields, uniqueness, true);
        }

        /** Returns the definition of an index that is not unique. */
        public static Definition of(String name, String prefix, String... fields) {
            return new Definition(name, Bytes.of(prefix), List.of(fields), Uniqueness.NONE);
        }

        /** Returns a copy with {@link Uniqueness#GLOBAL}, unless {@link #perTag} has made it per tag. */
        public Definition unique() {
            boolean staysPerTag = isPerTag && uniqueness == Uniqueness.NONE;
            return staysPerTag ? uniquePerTag() : new Definition(name, prefix, fields, Uniqueness.GLOBAL);
        }

        /** Returns a copy with {@link Uniqueness#PER_TAG}. */
        public Definition uniquePerTag() {
            return new Definition(name, prefix, fields, Uniqueness.PER_TAG);
        }
    }

    /**
     * An index and the state of its build.
     *
     * @param definition the index
     * @param isReady whether every shard has built it
     * @param progress from 0 to 1
     * @param hasFailed whether it is unique, and existing keys have the same value, so that it never becomes ready
     * @param duplicates examples of such pairs of keys, as far as the token may read them
     */
    public record Status(Definition definition, boolean isReady, double progress, boolean hasFailed,
            List<List<Bytes>> duplicates) {}

    private final Krita client;
    private final Cluster cluster;

    Indexes(Krita client) {
        this.client = client;
        cluster = client.source().cluster();
    }

    /**
     * Declares an index, which the cluster builds in the background. For a unique index, it then calls {@link
     * #await(String)}, so the constraint holds when it returns. Repeating the call changes nothing, so do that after
     * an {@link OutcomeUnknownException}.
     */
    public void create(Definition index) {
        ObjectNode body = Json.object().put("name", index.name()).put("prefix_base64", index.prefix().array())
                .put("unique", index.uniqueness() != Uniqueness.NONE)
                .put("per_tag", index.isPerTag());
        index.fields().forEach(body.putArray("fields")::add);
        change("createIndex", Request.post("indexes", body).header("Prefer", "respond-async"));
        if (index.uniqueness() != Uniqueness.NONE) {
            try {
                await(index.name());
            } catch (InterruptedException e) {
                throw Failure.interrupted().afterSending().toException(e);
            }
        }
    }

    /** Drops an index, or fails with {@link ErrorCode#INVALID_ARGUMENT} if there is none. The data is not affected. */
    public void drop(String name) {
        change("dropIndex", request("DELETE", name));
    }

    /** Returns the indexes whose prefixes the token may read, sorted by name. */
    public List<Status> list() {
        JsonNode all = client.trace("listIndexes", () -> cluster.fetch(client.call(), new Request("GET", "indexes")));
        return Json.elements(all, "indexes").map(Indexes::statusOf).toList();
    }

    /**
     * Waits until every shard has built an index, through any outage. It fails with {@link ErrorCode#INVALID_ARGUMENT}
     * if there is no such index, and with {@link ErrorCode#UNIQUE_VIOLATION} if its build has failed.
     */
    public void await(String name) throws InterruptedException {
        await(name, Deadline.FOREVER);
    }

    /** Like {@link #await(String)}, but returns false after the wait, or throws if the wait ends during an outage. */
    public boolean await(String name, Duration wait) throws InterruptedException {
        Deadline end = Deadline.after(wait);
        return client.trace("awaitIndex", () -> cluster.lifetime().runWait(() -> {
            Call call = cluster.waitCall(end);
            while (!isReady(statusOf(cluster.fetch(call, request("GET", name))))) {
                if (end.hasPassed()) {
                    return false;
                }
                call.sleep(Math.min(POLL_MS, end.remainingMs()));
            }
            return true;
        }));
    }

    /** All attempts have one ID, so that none can undo a later change. */
    private void change(String name, Request request) {
        String random = Long.toHexString(UUID.randomUUID().getLeastSignificantBits());
        request.untimed().header("Krita-Change-Id", cluster.logTimeMs() + "-" + random);
        client.trace(name, () -> RestRequest.send(cluster, client.call(), request, true));
    }

    private static Request request(String method, String name) {
        return new Request(method, "indexes/" + Request.escape(Options.notEmpty(name, "the name of an index")));
    }

    private static boolean isReady(Status index) {
        if (index.hasFailed()) {
            String name = index.definition().name();
            String message = "cannot build the index " + name + ": keys have the same value, or no hash tag: "
                    + index.duplicates() + " (drop it, correct the data, and create it again)";
            throw Failure.local(ErrorCode.UNIQUE_VIOLATION, message, Json.object().put("index", name)).toException();
        }
        return index.isReady();
    }

    private static Status statusOf(JsonNode json) {
        Definition plain = new Definition(json.path("name").asText(), Json.bytes(json, "prefix").orElse(Bytes.EMPTY),
                Json.elements(json, "fields").map(JsonNode::asText).toList(), Uniqueness.NONE);
        Definition index = json.path("unique").asBoolean() ? plain.unique() : plain;
        List<List<Bytes>> duplicates = Json.elements(json, "duplicates")
                .map(it -> List.of(Json.bytes(it, "key").orElseThrow(), Json.bytes(it, "other_key").orElseThrow()))
                .toList();
        return new Status(json.path("per_tag").asBoolean() ? index.perTag() : index, json.path("ready").asBoolean(),
                json.path("progress_per_mille").asDouble() / 1000, json.path("failed").asBoolean(), duplicates);
    }
}
