package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Comparator;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Chooses the shard that coordinates an atomic batch, so that the batch can be sent to that shard's leader. */
final class Coordinators {
    private static final int FIXED_PARTITIONS = 8;
    /** The bits of a receipt's last number above these number a local partition. */
    private static final int VERSION_BITS = 53;
    private static final Pattern RECEIPT = Pattern.compile("(\\d)-\\w+-(\\p{XDigit}{1,16})");

    private Coordinators() {}

    static Request batch(Cluster cluster, List<Operation> operations) {
        return batch(cluster, operations, Optional.empty(), Optional.empty());
    }

    /** Returns the request of an atomic batch. {@code named} is the key to prefer, if the batch has one. */
    static Request batch(Cluster cluster, List<Operation> operations, Optional<Bytes> named, Optional<String> locks) {
        ObjectNode body = Operation.batch(operations).put("atomic", true);
        locks.ifPresent(token -> body.put("lock_token", token));
        Optional<Bytes> key = named
                .or(() -> operations.stream().min(Comparator.comparing(Coordinators::rank)).map(Coordinators::place))
                .filter(Bytes::isKey);
        if (cluster.acceptsAnchors()) {
            key.ifPresent(anchor -> body.put("anchor_key_base64", anchor.array()));
        } else {
            named.ifPresent(chosen -> body.put("coordinator_key_base64", chosen.array()));
        }
        return Request.post("batch", body).routedBy(key.orElse(null));
    }

    /** A node's own order of preference. */
    private static int rank(Operation operation) {
        JsonNode fields = operation.fields();
        return switch (operation.kind()) {
            case ADD -> fields.path("delta").asLong() > 0 && !fields.has("at_least") && !fields.has("at_most") ? 0 : 1;
            case CHECK_RANGE -> 2;
            case GET, CHECK, PUT, DELETE, ACK, NACK, EXTEND, CANCEL, ONCE -> 3;
            // These can follow the coordinator.
            case SEND, ADD_SPREAD -> 4;
        };
    }

    private static Bytes place(Operation operation) {
        return switch (operation.kind()) {
            case GET, CHECK, CHECK_RANGE, PUT, DELETE, ADD, ONCE -> operation.key();
            // Unless the counter has a hash tag, it has a cell on any shard.
            case ADD_SPREAD -> operation.key().hashTag().isPresent()
                    ? operation.key() : Bytes.of(Long.toString(ThreadLocalRandom.current().nextLong()));
            case SEND, ACK, NACK, EXTEND, CANCEL -> partitionKey(operation.key(), operation.fields());
        };
    }

    /** Returns a key at the position of the partition that an operation on a job changes. */
    private static Bytes partitionKey(Bytes queue, JsonNode fields) {
        Matcher receipt = RECEIPT.matcher(fields.path("receipt").asText(fields.path("handle").asText()));
        long partition = receipt.matches()
                ? (Long.parseUnsignedLong(receipt.group(2), 16) >>> VERSION_BITS) * FIXED_PARTITIONS
                        + Integer.parseInt(receipt.group(1))
                : Json.text(fields, "group").or(() -> Json.text(fields, "deduplication_id"))
                        .map(label -> Xxh3.hash(Bytes.of(label).array()))
                        .orElseGet(ThreadLocalRandom.current()::nextLong) & FIXED_PARTITIONS - 1;
        if (partition >= FIXED_PARTITIONS) {
            return Bytes.of(queue.text() + "/{~" + (partition - FIXED_PARTITIONS) + "}");
        }
        String name = HexFormat.of().toHexDigits((int) (Xxh3.hash(queue.array()) >>> Integer.SIZE));
        return Bytes.of(queue.text() + "/{" + name + "." + partition + "}/");
    }
}
