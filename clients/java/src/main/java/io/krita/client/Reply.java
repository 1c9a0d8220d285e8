package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.InputStream;
import java.net.http.HttpHeaders;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * An HTTP response.
 *
 * @param stream the body of a successful streamed request, which the receiver must close; otherwise null
 */
record Reply(String node, int status, HttpHeaders headers, byte[] body, InputStream stream) {
    private static final Pattern NUMBER = Pattern.compile("(?:W/)?\"?(\\d{1,19})\"?");

    JsonNode json() {
        JsonNode json = Json.parse(body);
        if (!json.isObject()) {
            throw Failure.inconclusive("the response of " + node + " is not a JSON object").toException();
        }
        if (json.path("stale").asBoolean()) {
            throw stale().toException();
        }
        return json;
    }

    /** Returns the number in a header or an entity tag, or 0. */
    long number(String header) {
        Matcher matcher = NUMBER.matcher(headers.firstValue(header).orElse(""));
        return matcher.matches() ? Long.parseUnsignedLong(matcher.group(1)) : 0;
    }

    /**
     * Whether a proxy has answered, and has not forwarded a write. It may redirect to an error page after its node has
     * failed. All REST clients have this rule.
     */
    boolean isRefusal(boolean isRead) {
        return (isRead || status >= 400) && isRefusalOrRedirect();
    }

    boolean isRefusalOrRedirect() {
        if (status < 300 || status >= 500 || status == 304 || status == 408 || status == 429) {
            return false;
        }
        JsonNode json = Json.parse(body);
        return !json.path("error").has("name") && !json.has("ticket");
    }

    boolean isTooLarge() {
        return status == 413 || status == 414;
    }

    Optional<Failure> failure(boolean allowsStale) {
        if (!allowsStale && headers.allValues("Krita-Stale").contains("true")) {
            return Optional.of(stale());
        }
        if (status < 300 || status == 304) {
            return Optional.empty();
        }
        JsonNode json = Json.parse(body);
        if (json.path("error").has("name")) {
            return Optional.of(Failure.parse(json.get("error"), status));
        }
        // A busy lock is a result. Any other response is a proxy's, whose 404 must not pass for a missing key.
        return json.has("ticket") ? Optional.empty()
                : Optional.of(Failure.inconclusive(node + " responded with status " + status + " and no Krita error"));
    }

    /** With the setting {@code read_fallback}, a node serves reads without a quorum. This client promises more. */
    private Failure stale() {
        return Failure.local(ErrorCode.UNAVAILABLE, "cannot confirm the read: " + node + " reaches no quorum");
    }
}
