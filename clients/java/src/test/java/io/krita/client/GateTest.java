package io.krita.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Locale;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

class GateTest {
    @Test
    void limitFollowsTheRuleOfAllClients() throws IOException {
        Gate.Limit limit = new Gate.Limit();
        for (JsonNode step : Json.parse(Files.readAllBytes(Path.of("../typescript/tests/shared/limit_rule.json")))) {
            Gate.Load load = Gate.Load.valueOf(step.get("load").asText().toUpperCase(Locale.ROOT));
            long now = MILLISECONDS.toNanos(step.get("at_ms").asLong());
            for (int time = 0; time < step.get("times").asInt(); time++) {
                limit.adapt(load, step.get("in_flight").asInt(), now);
            }
            assertEquals(step.get("limit").asInt(), (int) Math.min(limit.at(now), 128), step.get("rule").asText());
        }
    }

    @Test
    void callWithoutASlotFailsAsNotAppliedAndLeavesTheQueue() {
        Gate gate = new Gate(100);
        IntStream.range(0, 10).forEach(number -> gate.enter(0));
        gate.exit(Gate.Load.OVERLOADED);
        assertTrue(assertThrows(UnavailableException.class, () -> gate.enter(1)).failure().isShed());
        Thread.currentThread().interrupt();
        assertEquals(ErrorCode.CANCELED, assertThrows(NotAppliedException.class, () -> gate.enter(1000)).code());
        assertTrue(Thread.interrupted());
        gate.exit(Gate.Load.SERVED);
        gate.enter(0);
    }
}
