package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class ProfileTest {
    @TempDir
    private Path directory;

    @Test
    void findsTheDemoAndRereadsItsToken() throws IOException {
        write(".krita-demo/node1/krita.yaml", "cluster_name: 'demo' # name\npeers:\n  - address: \"a:1\"\nport: 1\n");
        write(".krita-demo/certs/ca.crt", "");
        write(".krita-demo/admin.token", "old\n");
        Profile found = find(Map.of("KRITA_TOKEN", "", "KRITA_PORT", "tcp://krita:80"));
        write(".krita-demo/admin.token", "\ufeffnew\r\n");
        assertEquals(List.of("https://a:1"), found.urls());
        assertEquals("demo", found.clusterName());
        assertEquals("new", found.token().get());
    }

    @Test
    void readsEveryFormOfPeers() {
        for (String peers : List.of(" a:1,[::1]:2", " ['a:1', '[::1]:2']", "\n- a:1\n# - c:3\n- address: '[::1]:2'")) {
            assertEquals(List.of("a:1", "[::1]:2"), NodeFile.parse("peers:" + peers + "\njoin: [d:4]").addresses());
        }
    }

    @Test
    void fileThatCannotBeUnderstoodIsNotIgnored() {
        assertEquals(List.of("a:1"), NodeFile.parse("# note\n---\n  'peers' :\n  - a:1\n  join: [d:4]").addresses());
        assertThrows(IllegalArgumentException.class, () -> NodeFile.parse("{\n  \"port\": 9\n}"));
    }

    @Test
    void directoryCannotTurnOffTlsForAnotherAddress() throws IOException {
        write("krita.yaml", "insecure: true\nport: 9\n");
        assertEquals(List.of("http://127.0.0.1:9"), find(Map.of()).urls());
        assertThrows(IllegalArgumentException.class, () -> find(Map.of("KRITA_HOST", "remote")));
    }

    @Test
    void ownCredentialsIgnoreTheDirectory() throws IOException {
        write("krita.yaml", "cluster_name: local\n");
        assertNull(find(Map.of("KRITA_TOKEN_FILE", "token", "KRITA_TLS_CERT_PATH", "ca")).clusterName());
    }

    private Profile find(Map<String, String> environment) {
        return Krita.builder().settings().complete(null, environment, directory);
    }

    private void write(String name, String text) throws IOException {
        Files.createDirectories(directory.resolve(name).getParent());
        Files.writeString(directory.resolve(name), text);
    }
}
