package io.krita.client;

import java.util.List;
import java.util.Map;
import java.util.Optional;

/** The settings in a node's {@code krita.yaml}. */
record NodeFile(Map<?, ?> settings) {
    static NodeFile parse(String text) {
        if (Optional.ofNullable(Yaml.parse(text)).orElse(Map.of()) instanceof Map<?, ?> settings) {
            return new NodeFile(settings);
        }
        throw new IllegalArgumentException("krita.yaml must be a mapping of settings");
    }

    Optional<String> scalar(String key) {
        return settings.get(key) instanceof String text && !text.isEmpty() ? Optional.of(text) : Optional.empty();
    }

    List<String> addresses() {
        List<?> entries = settings.get("peers") instanceof List<?> list ? list
                : List.of(scalar("peers").orElse("").split(","));
        List<String> peers = entries.stream().map(peer -> peer instanceof Map<?, ?> map ? map.get("address") : peer)
                .filter(String.class::isInstance).map(it -> it.toString().strip()).filter(it -> !it.isEmpty()).toList();
        String own = scalar("advertised_address").filter(address -> !address.equals("auto")).orElse("127.0.0.1");
        return peers.isEmpty() ? List.of(own) : peers;
    }
}
