package io.krita.client;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.util.Optional;

/** A node's response that is not an error. Its value is the body. */
public final class RestResponse extends Value {
    private final Reply reply;

    RestResponse(Reply reply, ObjectMapper mapper) {
        super(new Bytes(reply.body()), mapper);
        this.reply = reply;
    }

    /** Returns the HTTP status. */
    public int status() {
        return reply.status();
    }

    /** Returns a header, whose name may have any case. */
    public Optional<String> header(String name) {
        return reply.headers().firstValue(name);
    }

    /** Omits the body, which may be confidential. */
    @Override
    public String toString() {
        return "RestResponse[status=" + status() + "]";
    }
}
