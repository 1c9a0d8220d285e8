package io.krita.client;

import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The leaders that routing hints have named. A wrong one costs a hop, never a result. */
final class Routes {
    private static final Pattern HINT = Pattern.compile(
            "(?=.*\\baddress=([^,]+))(?=.*\\bfirst=(\\p{XDigit}{16})\\b)(?=.*\\blast=(\\p{XDigit}{16})\\b)");

    private record Route(long last, String node) {}

    /** By their first hash positions, and without overlaps. */
    private final NavigableMap<Long, Route> routes = new TreeMap<>(Long::compareUnsigned);
    private boolean usesTags;

    /** Returns null if the key is null, or its leader is unknown. */
    synchronized String leaderOf(Bytes key) {
        if (key == null || routes.isEmpty()) {
            return null;
        }
        long position = Xxh3.hash((usesTags ? key.hashTag().orElse(key) : key).array());
        Map.Entry<Long, Route> found = routes.floorEntry(position);
        return found == null || Long.compareUnsigned(found.getValue().last(), position) < 0
                ? null : found.getValue().node();
    }

    /** Stores the hint of a response, unless it is malformed. */
    void learn(Reply reply) {
        reply.headers().firstValue("Krita-Leader").ifPresent(hint -> learn(hint, reply.node()));
    }

    synchronized void clear() {
        routes.clear();
    }

    private synchronized void learn(String hint, String sender) {
        Matcher fields = HINT.matcher(hint);
        if (!fields.lookingAt()) {
            return;
        }
        long first = Long.parseUnsignedLong(fields.group(2), 16);
        long last = Long.parseUnsignedLong(fields.group(3), 16);
        Nodes.memberUrl(fields.group(1), sender).filter(node -> Long.compareUnsigned(first, last) <= 0)
                .ifPresent(node -> {
                    usesTags = hint.contains("hash_tags=true");
                    routes.headMap(last, true).values().removeIf(it -> Long.compareUnsigned(first, it.last()) <= 0);
                    routes.put(first, new Route(last, node));
                });
    }
}
