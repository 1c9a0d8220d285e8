package io.krita.client;

import java.io.IOException;
import java.util.Map;

/** Exchanges one HTTP request for its response. Tests replace it. */
interface Transport {
    /**
     * One attempt of a request.
     *
     * @param call its {@link Call#await} waits for the response, so that closing the client cancels a long poll
     * @param node the base URL
     * @param limitMs the time for the whole response, or for the headers of a stream
     * @param silenceMs the time for each read of a stream, or 0 if the response is not streamed
     */
    record Message(Call call, String node, String method, String target, Map<String, String> headers, Bytes body,
            long limitMs, long silenceMs) {}

    Reply send(Message message) throws IOException, InterruptedException;
}
