package io.krita.client;

import java.util.List;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Reads top-level scalars and the peers from {@code krita.yaml}, which spares applications a YAML library. */
record NodeFile(String yaml) {
    private static final Pattern ADDRESS = Pattern.compile("(?:\\[[\\p{XDigit}:.]+]|[\\w.-]+):\\d+");

    Optional<String> scalar(String key) {
        return Optional.of(block(key).replaceFirst("^([\"'])(.*)\\1$", "$2")).filter(value -> !value.isEmpty());
    }

    List<String> addresses() {
        List<String> peers = ADDRESS.matcher(block("peers")).results().map(match -> match.group()).toList();
        String own = scalar("advertised_address").filter(address -> !address.equals("auto")).orElse("127.0.0.1");
        return peers.isEmpty() ? List.of(own) : peers;
    }

    /** Returns the text from a key to the next top-level key, without comments. */
    private String block(String key) {
        Pattern pattern = Pattern.compile("(?ms)^[\"']?" + key + "[\"']? *:(.*?)(?=^[\\w\"']|\\z)");
        Matcher matcher = pattern.matcher(yaml.replaceAll("(?m)(^|[ \\t])#.*", ""));
        return matcher.find() ? matcher.group(1).strip() : "";
    }
}
