package io.krita.client;

import java.util.List;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Reads top-level scalars and the peers from {@code krita.yaml}, which spares applications a YAML library. */
record NodeFile(String yaml) {
    private static final Pattern ADDRESS = Pattern.compile("(?:\\[[\\p{XDigit}:.]+]|[\\w.-]+):\\d+");
    private static final Pattern FIRST_KEY = Pattern.compile("(?:(?:%.*|---)?[ \\t]*\\n)*+( *)[\"']?\\w+[\"']? *:");

    /** Removes the comments, and the indentation of the top level, which is that of the first key. */
    static NodeFile parse(String text) {
        String yaml = text.replaceAll("(?m)(^|[ \\t])#.*", "");
        Matcher first = FIRST_KEY.matcher(yaml);
        if (first.lookingAt()) {
            return new NodeFile(yaml.replaceAll("(?m)^" + first.group(1), ""));
        }
        // Ignoring the file would lead to another address.
        if (yaml.contains(":")) {
            throw new IllegalArgumentException("krita.yaml must have one top-level key per line");
        }
        return new NodeFile("");
    }

    Optional<String> scalar(String key) {
        return Optional.of(block(key).replaceFirst("^([\"'])(.*)\\1$", "$2")).filter(value -> !value.isEmpty());
    }

    List<String> addresses() {
        List<String> peers = ADDRESS.matcher(block("peers")).results().map(match -> match.group()).toList();
        String own = scalar("advertised_address").filter(address -> !address.equals("auto")).orElse("127.0.0.1");
        return peers.isEmpty() ? List.of(own) : peers;
    }

    /** Returns the text from a key to the next top-level key. */
    private String block(String key) {
        Pattern pattern = Pattern.compile("(?ms)^[\"']?" + key + "[\"']? *:(.*?)(?=^[\\w\"']|\\z)");
        Matcher matcher = pattern.matcher(yaml);
        return matcher.find() ? matcher.group(1).strip() : "";
    }
}
