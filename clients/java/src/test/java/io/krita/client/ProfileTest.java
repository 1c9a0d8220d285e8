package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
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
        Profile found = find(Map.of("KRITA_PORT", "tcp://krita:80"));
        write(".krita-demo/admin.token", "\ufeffnew\r\n");
        assertEquals(List.of("https://a:1"), found.urls());
        assertEquals("demo", found.clusterName());
        assertEquals("new", found.token().get());
        write("other/ca.crt", "other");
        assertNull(find(Map.of("KRITA_TLS_CERT_PATH", directory.resolve("other").toString())).token());
        assertNull(find(Map.of("KRITA_HOST", "http://other")).token());
        assertThrows(IllegalArgumentException.class, () -> find(Map.of("KRITA_TOKEN", "")));
    }

    @Test
    void readsEveryFormOfTheNodeFile() throws IOException {
        for (JsonNode form : Json.parse(Files.readAllBytes(Path.of("../typescript/tests/shared/profile_forms.json")))) {
            String name = form.get("name").asText();
            write("krita.yaml", form.get("text").asText());
            if (form.has("error")) {
                String message = assertThrows(IllegalArgumentException.class, () -> find(Map.of()), name).getMessage();
                assertTrue(message.contains(form.get("error").asText()), message);
            } else {
                List<String> urls = new ArrayList<>();
                form.get("nodes").forEach(node -> urls.add("http://" + node.asText()));
                assertEquals(urls, find(Map.of()).urls(), name);
                assertEquals("shop", find(Map.of()).clusterName(), name);
            }
        }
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
