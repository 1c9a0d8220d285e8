package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.lang.ref.Cleaner;
import java.util.Collections;
import java.util.Iterator;
import java.util.Optional;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * The items of a scan or a query, which are fetched a page at a time. If a page opens a snapshot, the later pages read
 * it, and the last one closes it. After an early stop, the client closes it.
 */
final class Loop extends Spliterators.AbstractSpliterator<JsonNode> {
    /** Fetches one page. */
    interface Pager {
        JsonNode fetch(Position position);
    }

    /**
     * What to fetch.
     *
     * @param cursor null for the first page
     * @param isLast whether the caller stops after a full page
     * @param held the token of the snapshot that an earlier page has opened, or null
     */
    record Position(String cursor, long items, boolean isLast, String held) {
        /** The position of a count or an aggregate. */
        static Position after(String cursor) {
            return new Position(cursor, 0, false, null);
        }
    }

    /** A loop that spends longer on the items of one page reads its snapshot, so that it does not expire. */
    private static final long TOUCH_MS = 1000;
    /** A stream that stops early, as with {@code findFirst}, does not report that unless it is closed. */
    private static final Cleaner ABANDONED = Cleaner.create();

    private final Cluster cluster;
    private final Pager pager;
    private final int pageItems;
    private final AtomicReference<String> held = new AtomicReference<>();
    private Runnable release = () -> { };
    private Iterator<JsonNode> items = Collections.emptyIterator();
    private String pageStart;
    private String cursor;
    private long unfetched;
    private Deadline touchAt;

    Loop(Cluster cluster, Pager pager, String cursor, long limit, int pageItems) {
        super(Long.MAX_VALUE, Spliterator.ORDERED);
        this.cluster = cluster;
        this.pager = pager;
        this.cursor = cursor;
        this.pageItems = pageItems;
        unfetched = limit;
    }

    Stream<JsonNode> stream() {
        return StreamSupport.stream(this, false).onClose(() -> release.run());
    }

    /** Returns the cursor after the last page, or null at the end of the range. */
    String cursor() {
        return cursor;
    }

    @Override
    public boolean tryAdvance(Consumer<? super JsonNode> action) {
        try {
            if (!fill()) {
                return false;
            }
            action.accept(items.next());
            return true;
        } catch (RuntimeException e) {
            // An exception of the application's own action ends the stream too.
            release.run();
            throw e;
        }
    }

    /** Returns whether there is another item. */
    private boolean fill() {
        // More items follow this page's first, so reading that again never closes the snapshot.
        if (items.hasNext() && held.get() != null && touchAt.hasPassed()) {
            fetch(new Position(pageStart, 1, false, held.get()));
        }
        // A page can be empty before the end, because a node bounds its work for each.
        while (!items.hasNext() && unfetched > 0) {
            nextPage();
        }
        return items.hasNext();
    }

    private void nextPage() {
        JsonNode page = fetch(new Position(cursor, Math.min(unfetched, pageItems), unfetched <= pageItems, held.get()));
        items = page.path("items").iterator();
        pageStart = cursor;
        cursor = page.path("cursor").textValue();
        unfetched = cursor == null ? 0 : unfetched - page.path("items").size();
        if (unfetched <= 0) {
            held.set(null);
            release.run();
        } else if (page.has("snapshot")) {
            held.set(page.get("snapshot").asText());
            release = releaser(this, cluster, held);
        }
    }

    private JsonNode fetch(Position position) {
        JsonNode page = pager.fetch(position);
        touchAt = Deadline.afterMs(TOUCH_MS);
        return page;
    }

    /**
     * Returns the action that closes the snapshot once. It also runs when the client is closed or the loop is garbage.
     * The token stays, so a loop that continues after that fails instead of reading another point in time.
     */
    private static Runnable releaser(Loop loop, Cluster cluster, AtomicReference<String> held) {
        AtomicReference<Runnable> hook = new AtomicReference<>();
        hook.set(ABANDONED.register(loop, () -> {
            cluster.lifetime().forget(hook.get());
            Optional.ofNullable(held.get()).ifPresent(cluster::releaseSnapshot);
        })::clean);
        cluster.lifetime().onClose(hook.get());
        return hook.get();
    }
}
