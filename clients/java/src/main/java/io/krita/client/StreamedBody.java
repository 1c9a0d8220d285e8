package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.IOException;
import java.io.InputStream;
import java.io.InterruptedIOException;
import java.net.http.HttpResponse.BodySubscriber;
import java.net.http.HttpTimeoutException;
import java.nio.ByteBuffer;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.LinkedBlockingQueue;

/** A response body for one reader. Unlike the JDK's stream, a read has a time limit and ends at an interrupt. */
final class StreamedBody extends InputStream implements BodySubscriber<InputStream> {
    private static final List<ByteBuffer> END = List.of(ByteBuffer.allocate(0));

    private final long silenceMs;
    private final CompletableFuture<Flow.Subscription> subscription = new CompletableFuture<>();
    private final Runnable cancel = () -> subscription.thenAccept(Flow.Subscription::cancel).thenRun(this::onComplete);
    /** It holds at most one chunk and the end, because the reader requests the chunks one by one. */
    private final BlockingQueue<List<ByteBuffer>> chunks = new LinkedBlockingQueue<>();
    private final Deque<ByteBuffer> unread = new ArrayDeque<>();
    private boolean hasEnded;
    private volatile Throwable error;

    StreamedBody(long silenceMs) {
        this.silenceMs = silenceMs;
    }

    @Override
    public int read() throws IOException {
        byte[] one = new byte[1];
        return read(one, 0, 1) < 0 ? -1 : Byte.toUnsignedInt(one[0]);
    }

    @Override
    public int read(byte[] buffer, int offset, int length) throws IOException {
        while (length > 0 && unread.isEmpty() && !hasEnded) {
            awaitChunk();
        }
        if (unread.isEmpty()) {
            return length == 0 ? 0 : -1;
        }
        int count = Math.min(length, unread.element().remaining());
        if (!unread.element().get(buffer, offset, count).hasRemaining()) {
            unread.remove();
        }
        return count;
    }

    /** Closes the connection, also if the response arrives later. A read that is waiting ends. */
    @Override
    public void close() {
        Background.outlastFullHeap(cancel);
    }

    @Override
    public CompletionStage<InputStream> getBody() {
        return CompletableFuture.completedStage(this);
    }

    @Override
    public void onSubscribe(Flow.Subscription opened) {
        opened.request(1);
        subscription.complete(opened);
    }

    @Override
    public void onNext(List<ByteBuffer> buffers) {
        chunks.add(buffers);
    }

    @Override
    public void onError(Throwable cause) {
        error = cause;
        chunks.add(END);
    }

    @Override
    public void onComplete() {
        chunks.add(END);
    }

    private void awaitChunk() throws IOException {
        List<ByteBuffer> chunk;
        try {
            chunk = chunks.poll(silenceMs, MILLISECONDS);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new InterruptedIOException();
        }
        if (chunk == null) {
            throw new HttpTimeoutException("the stream has been silent for " + silenceMs + " ms");
        }
        hasEnded = chunk == END;
        if (hasEnded && error != null) {
            throw new IOException(error);
        }
        chunk.stream().filter(ByteBuffer::hasRemaining).forEach(unread::add);
        subscription.thenAccept(opened -> opened.request(1));
    }
}
