package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.ConnectException;
import java.net.http.HttpHeaders;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.IntSupplier;
import java.util.stream.Collectors;

/** A transport that plays back responses, and records the requests. JSON may be written with single quotes. */
final class FakeCluster implements Transport {
    private static final JsonNode RULES =
            Json.parse(Profile.read(Path.of("../typescript/tests/shared/error_rules.json")).getBytes(UTF_8));

    static final Transport LOST = message -> {
        throw new IOException("connection reset");
    };
    static final Transport REFUSED = message -> {
        throw new ConnectException();
    };
    static final Transport FULL_HEAP = message -> {
        throw new OutOfMemoryError();
    };
    static final Transport WRITTEN = reply(200, "{'version':7}");

    private final List<Message> sent = new CopyOnWriteArrayList<>();
    private final BlockingQueue<Transport> script;
    private IntSupplier featureVersions = () -> 23;

    FakeCluster(Transport... responses) {
        script = new LinkedBlockingQueue<>(List.of(responses));
    }

    static Transport reply(int status, String body, String... header) {
        byte[] bytes = withRules(body).replace('\'', '"').getBytes(UTF_8);
        Map<String, List<String>> fields = header.length == 0 ? Map.of() : Map.of(header[0], List.of(header[1]));
        HttpHeaders headers = HttpHeaders.of(fields, (name, value) -> true);
        return message -> new Reply(message.node(), status, headers, bytes, new ByteArrayInputStream(bytes));
    }

    /** Adds {@code retry} and {@code outcome} to each error, as a node does. */
    private static String withRules(String body) {
        String completed = body.replace("'NOT_FOUND'", "'NOT_FOUND','outcome':'attempt_not_applied'");
        for (JsonNode rule : RULES) {
            String start = "'error':{'name':'" + rule.at("/error/name").asText() + "'";
            // The other rules depend on a further field.
            if (rule.get("error").size() == 2) {
                completed = completed.replace(start,
                        start + ",'retry':" + rule.get("retry") + ",'outcome':" + rule.get("outcome"));
            }
        }
        return completed;
    }

    static Transport error(int status, String name, String... fields) {
        String others = Arrays.stream(fields).map(field -> "," + field).collect(Collectors.joining());
        return reply(status, "{'error':{'name':'" + name + "'" + others + "}}");
    }

    FakeCluster reporting(IntSupplier versions) {
        featureVersions = versions;
        return this;
    }

    Krita connect() {
        return connect(Krita.builder());
    }

    Krita connect(Krita.Builder builder) {
        return builder.connect(builder.nodes("a:1", "b:1").settings(), this);
    }

    List<Message> sent() {
        return sent;
    }

    List<String> headers(String name) {
        return sent.stream().map(message -> message.headers().get(name)).toList();
    }

    String body(int index) {
        return sent.get(index).body().text().replace('"', '\'');
    }

    @Override
    public Reply send(Message message) throws IOException, InterruptedException {
        if (!message.headers().containsKey(LogClock.DEADLINE_HEADER)) {
            // This is a probe. Canceling it leaves the choice of nodes to the script.
            throw new CancellationException();
        }
        if (message.target().equals("/v1/cluster")) {
            return reply(200, "{'cluster_name':'test','feature_version':" + featureVersions.getAsInt()
                    + ",'members':[{'address':'a:1'},{'address':'b:1'}]}").send(message);
        }
        if (message.target().equals("/v1/whoami")) {
            // A secret is the token's name, optionally with a dot and a suffix.
            String name = message.headers().get("Authorization").split("\\.")[0];
            return reply(200, "{'kind':'token','name':'" + name + "'}").send(message);
        }
        sent.add(message);
        return script.remove().send(message);
    }
}
