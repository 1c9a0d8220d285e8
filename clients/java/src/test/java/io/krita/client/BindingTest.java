package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import org.junit.jupiter.api.Test;

class BindingTest {
    @Test
    void clusterIsChosenByTheRulesOfAllClients() throws IOException {
        for (JsonNode it : Json.parse(Files.readAllBytes(Path.of("../typescript/tests/shared/identity_rules.json")))) {
            List<Binding.Answer> answers = new ArrayList<>();
            it.get("answers").fieldNames()
                    .forEachRemaining(node -> answers.add(new Binding.Answer(node, it.get("answers").get(node))));
            Optional<Binding.Answer> chosen = it.has("own")
                    ? Binding.successor(it.get("own").asText(), texts(it, "seeds"), texts(it, "used"), answers)
                    : Binding.firstChoice(answers);
            assertEquals(it.get("chosen").asText(), chosen.map(Binding.Answer::id).orElse(""), it.get("name").asText());
        }
    }

    private static List<String> texts(JsonNode object, String name) {
        return Json.elements(object, name).map(JsonNode::asText).toList();
    }
}
