package io.krita.client;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;

import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(60)
class OverloadTest {
    @Test
    void waiterGetsASlotWhenTheLimitEnds() {
        Gate gate = new Gate(100);
        IntStream.range(0, 5).forEach(number -> gate.enter(0));
        gate.exit(Gate.Load.OVERLOADED);
        assertDoesNotThrow(() -> gate.enter(10_000));
    }
}
