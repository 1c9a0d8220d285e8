package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.FutureTask;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;

/**
 * The changes to a range, each once and in order. A watch continues after any outage without a gap, or fails with
 * {@link ErrorCode#HISTORY_GONE}. It reads only a few changes ahead, so a slow consumer holds the node back.
 */
public final class Watch implements AutoCloseable {
    private static final long PROGRESS_MS = 2000;
    private static final long SILENCE_MS_MAX = 3 * PROGRESS_MS;
    private static final long RECONNECT_MS = 50;
    private static final long CATCH_UP_MS = 100;
    private static final int BUFFERED_MAX = 64;
    private static final int INITIAL_PAGE_CHANGES = 1000;

    private final Cluster cluster;
    private final ObjectMapper mapper;
    private final Request request;
    private final Duration timeout;
    private final Supplier<Watch> fromNow;
    private final FutureTask<Void> reader = new FutureTask<>(this::follow, null);
    private final Runnable onClientClose = this::close;
    // The remaining fields are guarded by this.
    private final Deque<Change> buffer = new ArrayDeque<>(BUFFERED_MAX + 1);
    /** The position after the last event that was received. Null until the watch is established. */
    private String received;
    /** The position before the first buffered change, if it is known. */
    private String delivered;
    /** Every change up to this version has been received. */
    private long resolved;
    /** The version up to which the watch is catching up, or 0. */
    private long wanted;
    /** The last event was not a change, and no page has reported it. */
    private boolean hasProgress;
    /** The stream that is being read. Null once {@link #catchUpTo} has closed it. */
    private InputStream connection;
    private Throwable failure;
    private boolean isInInitialState;
    private boolean isClosed;

    Watch(Source source, Range range, Options options, Duration timeout) {
        this.timeout = timeout;
        fromNow = () -> new Watch(source, range, new Options(), timeout);
        cluster = source.cluster();
        mapper = source.mapper();
        isInInitialState = options.hasInitialState();
        delivered = options.text("cursor").orElse(null);
        request = Request.ofRange("GET", "watch", range).options(options).streamed(SILENCE_MS_MAX);
    }

    /** Waits for the next change. Returns nothing once the watch or its client is closed. */
    public Optional<Change> next() throws InterruptedException {
        return next(Deadline.FOREVER);
    }

    /** Like {@link #next()}, but also returns nothing after the wait. {@link #isClosed} tells the cases apart. */
    public synchronized Optional<Change> next(Duration wait) throws InterruptedException {
        if (!await(() -> !buffer.isEmpty(), Deadline.after(wait))) {
            return Optional.empty();
        }
        Change change = buffer.remove();
        delivered = buffer.isEmpty() ? received : change.cursor();
        notifyAll();
        return Optional.of(change);
    }

    /** Waits for the next page. Returns nothing once the watch or its client is closed. */
    public synchronized Optional<WatchPage> nextPage() throws InterruptedException {
        List<Change> changes = new ArrayList<>();
        String before = delivered;
        try {
            while (await(() -> !buffer.isEmpty() || hasProgress, Deadline.after(Deadline.FOREVER))) {
                Change last = buffer.poll();
                notifyAll();
                boolean isWrite = last != null && last.kind() != Change.Kind.READY;
                if (isWrite) {
                    changes.add(last);
                }
                hasProgress &= isWrite || !buffer.isEmpty();
                // Another transaction can have the same version as a write.
                long version = last == null ? resolved : !isWrite ? last.version()
                        : last.isInitial() ? 0 : last.version() - 1;
                boolean isWhole = last != null && last.endsTransaction();
                if (isWhole || (isWrite ? last.isInitial() && changes.size() >= INITIAL_PAGE_CHANGES
                        : changes.stream().allMatch(change -> change.isInitial() || change.version() <= version))) {
                    delivered = last == null ? received : last.cursor();
                    WatchPage page = new WatchPage(List.copyOf(changes), delivered, isWhole || version > 0, version);
                    changes.clear();
                    return Optional.of(page);
                }
            }
            return Optional.empty();
        } finally {
            // The cursor must not pass changes that the caller never received.
            for (int index = changes.size() - 1; index >= 0; index--) {
                buffer.addFirst(changes.get(index));
                delivered = before;
            }
        }
    }

    /**
     * Returns a version that covers every write to the range that was acknowledged before the call. To catch up, read
     * pages until their {@code resolvedVersion} reaches it. They arrive at once, even if no key changes.
     */
    public long currentVersion() {
        try (Watch now = fromNow.get().establish()) {
            synchronized (now) {
                catchUpTo(now.resolved);
                return now.resolved;
            }
        }
    }

    /**
     * Returns the position after the last change that {@code next} has returned. It also advances while the watch is
     * idle, and can be empty only before the first change.
     */
    public synchronized Optional<String> cursor() {
        return Optional.ofNullable(delivered);
    }

    /** Returns whether the watch or its client is closed. */
    public synchronized boolean isClosed() {
        return isClosed || cluster.lifetime().isClosed();
    }

    /** Ends the watch, and wakes the threads that wait for it. */
    @Override
    public synchronized void close() {
        isClosed = true;
        cluster.lifetime().forget(onClientClose);
        reader.cancel(true);
        notifyAll();
    }

    /** Waits for the first event, which fixes the watch's position. */
    synchronized Watch establish() {
        cluster.lifetime().onClose(onClientClose);
        Background.POOL.execute(reader);
        try {
            if (await(() -> received != null, Deadline.after(timeout))) {
                return this;
            }
            cluster.lifetime().requireOpen();
            throw Failure.local(ErrorCode.DEADLINE_EXCEEDED, "cannot establish the watch in time").toException();
        } catch (InterruptedException e) {
            close();
            throw Failure.interrupted().toException(e);
        } catch (RuntimeException e) {
            close();
            throw e;
        }
    }

    /** Returns false at the deadline, or if the watch is closed. */
    private synchronized boolean await(BooleanSupplier condition, Deadline deadline) throws InterruptedException {
        while (!isClosed()) {
            if (condition.getAsBoolean()) {
                return true;
            }
            if (failure != null) {
                throw failure instanceof KritaException error ? error.failure().toException(error)
                        : new IllegalStateException("cannot continue the watch", failure);
            }
            if (deadline.hasPassed()) {
                break;
            }
            MILLISECONDS.timedWait(this, deadline.remainingMs());
        }
        return false;
    }

    /** Runs in the background until the watch is closed or fails. */
    private void follow() {
        try {
            Call call = cluster.waitCall(Deadline.after(Deadline.FOREVER));
            Runnable connect = () -> {
                skipReceived();
                call.retry(() -> cluster.authenticated(call, token -> read(call, token)));
                call.sleep(RECONNECT_MS);
            };
            while (!reader.isCancelled()) {
                Background.outlastFullHeap(connect);
            }
        } catch (RuntimeException | Error e) {
            synchronized (this) {
                failure = e;
                notifyAll();
            }
        }
    }

    /** Makes the reader reconnect, with the interval of progress events that this needs. */
    private synchronized void catchUpTo(long version) {
        wanted = version;
        try {
            Objects.requireNonNullElseGet(swapConnection(null), InputStream::nullInputStream).close();
        } catch (IOException e) {
            Background.LOG.log(System.Logger.Level.DEBUG, "cannot close the stream of a watch", e);
        }
    }

    private synchronized InputStream swapConnection(InputStream stream) {
        InputStream previous = connection;
        connection = stream;
        return previous;
    }

    private synchronized void skipReceived() {
        request.parameter("progress_ms", wanted == 0 ? PROGRESS_MS : CATCH_UP_MS);
        if (received != null) {
            request.parameter("initial", null).parameter("cursor", received);
        }
    }

    /**
     * Reads one connection's server-sent events. If it has made progress, this returns the position at which to resume.
     * An error that persists then fails the next connection.
     */
    private String read(Call call, String token) {
        String clusterId = cluster.id();
        Reply reply = cluster.attempt(call, request, token);
        Failure end = Failure.inconclusive(reply.node() + " has ended the stream");
        String position = null;
        try (InputStream stream = Objects.requireNonNullElseGet(reply.stream(), InputStream::nullInputStream)) {
            swapConnection(stream);
            BufferedReader lines = new BufferedReader(new InputStreamReader(stream, UTF_8));
            for (Event event = Event.read(lines); event != null; event = Event.read(lines)) {
                if (!clusterId.equals(cluster.id())) {
                    break;
                }
                if (event.name().equals("error")) {
                    end = Failure.parse(event.data().path("error"), 0);
                    break;
                }
                if (event.hasPosition()) {
                    position = accept(event);
                }
            }
        } catch (IOException e) {
            end = Failure.inconclusive("cannot read the stream of " + reply.node() + ": " + e);
        } catch (InterruptedException e) {
            end = Failure.interrupted();
        }
        if (swapConnection(null) == null) {
            return "";
        }
        end = reader.isCancelled() ? Failure.closed() : cluster.blame(reply.node(), end);
        if (position == null || !(end.retry() || end.code() == ErrorCode.UNAUTHENTICATED)) {
            throw end.toException();
        }
        return position;
    }

    private synchronized String accept(Event event) throws InterruptedException {
        if (!await(() -> buffer.size() < BUFFERED_MAX, Deadline.after(Deadline.FOREVER))) {
            throw Failure.closed().toException();
        }
        // Nothing is allocated between buffering a change and recording its position, so a full heap repeats none.
        String position = Json.text(event.data(), "cursor").orElseThrow();
        long version = event.data().path("resolved_version").asLong();
        if (event.name().equals("change")) {
            Change change = Change.parse(event.data(), mapper);
            version = change.isInitial() ? 0 : change.version() - 1;
            cluster.observe(change.version());
            // A cursor can point into the initial state.
            isInInitialState |= change.isInitial();
            buffer.add(change);
        } else if (event.name().equals("ready") && isInInitialState) {
            buffer.add(Change.ready(event.data()));
            isInInitialState = false;
        }
        received = position;
        hasProgress = !event.name().equals("change");
        resolved = Math.max(resolved, version);
        if (buffer.isEmpty()) {
            delivered = received;
        }
        // A node resolves the present only for a new stream that has no changes to deliver.
        if (wanted != 0 && (resolved >= wanted || (event.name().equals("progress") && resolved != 0))) {
            catchUpTo(resolved >= wanted ? 0 : wanted);
        }
        notifyAll();
        return received;
    }

    private record Event(String name, JsonNode data) {
        /** Returns null at the end of the stream, which drops an event that was cut off. */
        static Event read(BufferedReader lines) throws IOException {
            String name = "";
            String data = "";
            for (String line = lines.readLine(); line != null; line = lines.readLine()) {
                if (line.isEmpty()) {
                    return new Event(name, Json.parse(data.getBytes(UTF_8)));
                } else if (line.startsWith("event:")) {
                    name = line.substring("event:".length()).strip();
                } else if (line.startsWith("data:")) {
                    data = line.substring("data:".length());
                }
            }
            return null;
        }

        boolean hasPosition() {
            return name.equals("change") || name.equals("ready") || name.equals("progress");
        }
    }
}
