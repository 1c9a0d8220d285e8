package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_16;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * The connection settings from one source; null means unset. As in the command-line tools, the builder overrides the
 * environment, which overrides the directory of {@code kritad init} or {@code kritad demo}.
 */
record Profile(List<String> nodes, Integer port, String clusterName, Supplier<String> token, Path ca,
        boolean insecure) {
    private static final String DEMO = ".krita-demo";
    private static final List<String> TOKEN_FILES = List.of("admin.token", DEMO + "/admin.token");
    private static final List<String> CA_FILES = List.of("certs/ca.crt", DEMO + "/certs/ca.crt");
    private static final List<String> NODE_FILES =
            List.of("krita.yaml", "node1/krita.yaml", DEMO + "/node1/krita.yaml");

    /** Fills the gaps from the other sources. {@code name} selects a profile, and may be null. */
    Profile complete(String name, Map<String, String> environment, Path directory) {
        Function<String, Optional<String>> variables =
                key -> Optional.ofNullable(environment.get(key)).map(String::strip).filter(value -> !value.isEmpty());
        for (String key : "HOST PORT CLUSTER_NAME TOKEN TOKEN_FILE TLS_CERT_PATH PROFILE".split(" ")) {
            if (environment.containsKey("KRITA_" + key) && variables.apply("KRITA_" + key).isEmpty()) {
                throw new IllegalArgumentException("KRITA_" + key + " is empty: give it a value, or unset it");
            }
        }
        Profile settings = over(ofEnvironment(variables));
        Optional<String> selected = Optional.ofNullable(name).or(() -> variables.apply("KRITA_PROFILE"));
        // A caller with its own credentials may mean another cluster than the one in this directory.
        if (selected.isPresent() || settings.token == null || !settings.definesTrust()) {
            Profile found = ofDirectory(selected.map(it -> locate(it, variables, directory)).orElse(directory));
            Supplier<String> own = settings.token == null && settings.reachesOnly(found) ? found.token : null;
            settings = settings.over(
                    new Profile(found.nodes, found.port, found.clusterName, own, found.ca, found.insecure));
        }
        if (!settings.definesTrust()) {
            throw new IllegalArgumentException("cannot find a CA certificate in " + directory.toAbsolutePath()
                    + ": run this in the directory of `kritad demo` or `kritad init`, set KRITA_PROFILE, or pass a CA");
        }
        return settings;
    }

    List<String> urls() {
        return either(nodes, List.of("localhost")).stream()
                .map(node -> Nodes.urlOf(node, insecure ? "http" : "https", either(port, Nodes.DEFAULT_PORT)))
                .toList();
    }

    static Supplier<String> tokenIn(Path file) {
        return () -> Options.notEmpty(read(file).strip(), file.toString());
    }

    private boolean definesTrust() {
        return ca != null || insecure || (nodes != null && nodes.stream().allMatch(node -> node.contains("://")));
    }

    /** Whether a client connects only to the directory's own nodes, or to those that its CA has certified. */
    private boolean reachesOnly(Profile found) {
        if (insecure || (nodes != null && nodes.stream().anyMatch(node -> node.matches("(?i)http:.*")))) {
            return found.insecure && nodes == null && port == null;
        }
        if (found.ca == null) {
            return ca == null && nodes == null;
        }
        return ca == null || read(find(ca, List.of("ca.crt")).orElse(ca)).equals(read(found.ca));
    }

    /** A directory never turns off TLS for an address or a CA that was given elsewhere. */
    private Profile over(Profile below) {
        boolean hasAddress = nodes != null || port != null;
        return new Profile(hasAddress ? nodes : below.nodes, either(port, below.port),
                either(clusterName, below.clusterName), either(token, below.token),
                insecure ? null : either(ca, below.ca), insecure || (below.insecure && !hasAddress && ca == null));
    }

    private static Profile ofEnvironment(Function<String, Optional<String>> variables) {
        Optional<Supplier<String>> token = variables.apply("KRITA_TOKEN").map(secret -> () -> secret);
        return new Profile(
                variables.apply("KRITA_HOST").map(List::of).orElse(null),
                // Docker and Kubernetes set KRITA_PORT=tcp://... for a service that is called krita.
                variables.apply("KRITA_PORT").filter(it -> !it.contains("://")).map(Profile::parsePort).orElse(null),
                variables.apply("KRITA_CLUSTER_NAME").orElse(null),
                token.or(() -> variables.apply("KRITA_TOKEN_FILE").map(Path::of).map(Profile::tokenIn)).orElse(null),
                variables.apply("KRITA_TLS_CERT_PATH").map(Path::of).orElse(null),
                false);
    }

    private static Profile ofDirectory(Path directory) {
        Optional<Path> file = find(directory, NODE_FILES);
        NodeFile node = NodeFile.parse(file.map(Profile::read).orElse(""));
        Optional<Path> configuredCa = file
                .flatMap(path -> node.scalar("tls_cert_path").map(path::resolveSibling))
                .flatMap(certificates -> find(certificates, List.of("ca.crt")));
        return new Profile(
                file.isPresent() ? node.addresses() : null,
                node.scalar("port").map(Profile::parsePort).orElse(null),
                node.scalar("cluster_name").orElse(null),
                find(directory, TOKEN_FILES).map(Profile::tokenIn).orElse(null),
                find(directory, CA_FILES).or(() -> configuredCa).orElse(null),
                node.scalar("insecure").map(Boolean::parseBoolean).orElse(false));
    }

    private static Path locate(String name, Function<String, Optional<String>> variables, Path directory) {
        String home = variables.apply("HOME").orElse(System.getProperty("user.home"));
        Path profiles = Path.of(variables.apply("XDG_CONFIG_HOME").orElse(home + "/.config"), "krita", "profiles");
        Path first = directory.resolve(name.equals("demo") ? DEMO : name);
        for (Path place : List.of(first, directory.resolve(name), profiles.resolve(name))) {
            if (Stream.of(TOKEN_FILES, CA_FILES, NODE_FILES).anyMatch(files -> find(place, files).isPresent())) {
                return place;
            }
        }
        throw new IllegalArgumentException("cannot find the profile " + name + " here or in " + profiles
                + ": name a directory that contains krita.yaml, admin.token and certs/");
    }

    private static Optional<Path> find(Path directory, List<String> names) {
        return names.stream().map(directory::resolve).filter(Files::isRegularFile).findFirst();
    }

    private static int parsePort(String text) {
        if (!text.matches("\\d{1,5}")) {
            throw new IllegalArgumentException("the port in KRITA_PORT or krita.yaml must be a number, not " + text);
        }
        return Integer.parseInt(text);
    }

    /** Reads a file in UTF-8, or in the encoding that its byte-order mark names. */
    static String read(Path file) {
        try {
            byte[] bytes = Files.readAllBytes(file);
            boolean isWide = bytes.length > 0 && (bytes[0] == (byte) 0xff || bytes[0] == (byte) 0xfe);
            String text = new String(bytes, isWide ? UTF_16 : UTF_8);
            if (text.contains("\0")) {
                throw new IllegalArgumentException(
                        file + " has NUL bytes, as in UTF-16 without a byte-order mark: save it as UTF-8");
            }
            return text.replaceFirst("^\ufeff", "");
        } catch (IOException e) {
            throw new IllegalArgumentException("cannot read " + file + ": " + e, e);
        }
    }

    private static <T> T either(T preferred, T fallback) {
        return preferred != null ? preferred : fallback;
    }
}
