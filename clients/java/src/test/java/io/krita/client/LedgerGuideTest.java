package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.io.TempDir;

/** Runs the program of the ledger guide, and further checks of its code, with the guide's token on a new node. */
@EnabledIfEnvironmentVariable(named = "KRITAD", matches = ".+")
@Timeout(180)
class LedgerGuideTest {
    private static final String CHECKS = """
            class Checks {
                static void expect(String status, String id, String source, String target, long amount) {
                    String got = Ledger.transfer(new Ledger.Transfer(id, source, target, amount));
                    assert got.equals(status) : id + " is " + got;
                }

                static long entries() throws Exception {
                    Process scrape = new ProcessBuilder("sh", "scrape.sh").start();
                    return scrape.inputReader().lines()
                            .filter(it -> it.matches("krita_core_work_total.*kind=.entry.*"))
                            .mapToLong(it -> Long.parseLong(it.substring(it.lastIndexOf(' ') + 1))).sum();
                }

                public static void main(String[] args) throws Exception {
                    for (String account : java.util.List.of("{cy}/cash", "{cy}/savings", "{di}/cash")) {
                        Ledger.db.putJson("ledger/account/" + account, true);
                    }
                    expect("paid", "in", "{cy}/external", "{cy}/cash", 1000);
                    java.util.stream.IntStream.range(0, 8).parallel()
                            .forEach(it -> expect("paid", "a", "{cy}/cash", "{di}/cash", 700));
                    expect("declined", "b", "{cy}/cash", "{di}/cash", 700);
                    expect("paid", "more", "{cy}/external", "{cy}/cash", 100_000);
                    expect("declined", "b", "{cy}/cash", "{di}/cash", 700);
                    expect("invalid", "", "{cy}/cash", "{di}/cash", 5);
                    expect("invalid", "a/b", "{cy}/cash", "{di}/cash", 5);
                    expect("invalid", "n", "{cy}/cash/external", "{di}/cash", 5);
                    expect("invalid", "n", "{cy/x}/external", "{di}/cash", 5);
                    expect("invalid", "n", "{cy}/cash", "fees", 5);
                    expect("invalid", "n", "{cy}/cash", "{di}/cash/x", 5);
                    expect("invalid", "n", "{cy}/cash", "{d\\u00e9}/cash", 5);
                    expect("invalid", "n", "{cy}/cash", "{di}/cash\\n", 5);
                    expect("invalid", "n".repeat(65), "{cy}/cash", "{di}/cash", 5);
                    assert Ledger.statement("{di}/cash").size() == 1 && Ledger.trialBalance() == 0;

                    long before = entries();
                    for (int id = 0; id < 200; id++) {
                        expect("paid", "" + id, "{cy}/cash", "{cy}/savings", 100);
                    }
                    long used = entries() - before; // The margin covers the node's own entries.
                    assert used >= 200 && used <= 240 : "200 transfers took " + used + " log entries";
                    Ledger.db.close();
                }
            }
            """;

    private static final String SCRAPE = """
            curl -fsS --noproxy '*' --cacert "$KRITA_TLS_CERT_PATH/ca.crt" -H "Authorization: Bearer $ADMIN_TOKEN" \
                "https://$KRITA_HOST:$KRITA_PORT/metrics"
            """;

    @Test
    void ledgerWorks(@TempDir Path directory) throws Exception {
        String guide = Files.readString(GuideTest.MANUAL.resolve("docs/develop/ledger.md"));
        Path source = Files.writeString(directory.resolve("Ledger.java"), blocks(guide, "java ledger") + CHECKS);
        assertEquals(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, source.toString()));

        Files.writeString(directory.resolve("scrape.sh"), SCRAPE);
        Path kritad = Path.of(System.getenv("KRITAD")).toAbsolutePath();
        String script = "export ADMIN_TOKEN=$KRITA_TOKEN\n" + blocks(guide, "sh") + "java Ledger\n"
                + "java -ea -Djava.util.concurrent.ForkJoinPool.common.parallelism=8 Checks";
        Path output = directory.resolve("output");
        Path messages = directory.resolve("messages");
        ProcessBuilder builder = new ProcessBuilder(
                kritad.toString(), "demo", "--temporary", "--", "sh", "-ec", script)
                .directory(directory.toFile()).redirectOutput(output.toFile()).redirectError(messages.toFile());
        Map<String, String> environment = builder.environment();
        environment.keySet().removeIf(name -> name.startsWith("KRITA_"));
        environment.put("CLASSPATH", ".:" + System.getProperty("java.class.path"));
        environment.put("PATH", kritad.getParent() + ":" + System.getProperty("java.home") + "/bin:"
                + System.getenv("PATH"));
        Process demo = builder.start();
        try {
            assertEquals(0, demo.waitFor(), Files.readString(messages));
        } finally {
            demo.destroy();
        }
        // The webhooks arrive in either order.
        assertEquals(blocks(guide, "text").lines().sorted().toList(),
                Files.readString(output).lines().sorted().toList());
    }

    private static String blocks(String guide, String mark) {
        return Pattern.compile("(?s)```" + mark + "\n(.*?)```").matcher(guide).results()
                .map(match -> match.group(1)).collect(Collectors.joining());
    }
}
