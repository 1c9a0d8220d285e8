package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Compiles the examples of the manual. With a cluster, it also runs those that state their output. */
@Timeout(180)
class GuideTest {
    /** The source tree whose manual is tested. */
    static final Path MANUAL = Path.of(System.getenv().getOrDefault("KRITA_MANUAL", "../.."));

    private static final String PROGRAM = """
            import static io.krita.client.Options.*;
            import io.krita.client.*;
            import java.math.BigDecimal;
            import java.nio.file.Path;
            import java.time.Duration;
            import java.time.Instant;
            import java.util.Map;
            public class Guide {
                public static void run(Krita db, java.io.PrintStream out) throws Exception { %s }
            }
            """;

    @Test
    void examplesWork(@TempDir Path directory) throws Exception {
        String guide = Files.readString(MANUAL.resolve("docs/develop/java.md"));
        List<String> examples = matches("(?s)```java\n(.*?)```", guide);
        assertEquals(Files.readString(MANUAL.resolve("clients/java/examples/Transfer.java")), examples.get(0));
        String blocks = examples.stream().skip(1)
                .map(it -> "if (" + it.contains("// prints") + ") {\n" + it.replace("System.out", "out") + "}\n")
                .collect(Collectors.joining());
        Path source = Files.writeString(directory.resolve("Guide.java"), PROGRAM.formatted(blocks));
        assertEquals(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, source.toString()));

        assumeTrue(System.getenv("KRITA_HOST") != null, "running the examples needs a cluster");
        ByteArrayOutputStream output = new ByteArrayOutputStream();
        URL[] path = {directory.toUri().toURL()};
        Krita.Builder builder = Krita.builder().timeout(Duration.ofMinutes(1));
        try (Krita db = builder.idempotencyKeys("java/" + UUID.randomUUID(), Duration.ofHours(1)).connect();
                URLClassLoader loader = new URLClassLoader(path, getClass().getClassLoader())) {
            loader.loadClass("Guide").getMethod("run", Krita.class, PrintStream.class)
                    .invoke(null, db, new PrintStream(output, true, UTF_8));
        }
        assertEquals(matches("// prints (.*)", guide), output.toString(UTF_8).lines().toList());
    }

    private static List<String> matches(String pattern, String text) {
        return Pattern.compile(pattern).matcher(text).results().map(match -> match.group(1)).toList();
    }
}
