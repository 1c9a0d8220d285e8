package io.krita.client;

import java.util.Arrays;

/** What an error says about the attempts of a write. */
enum Outcome {
    /** The error is final: no attempt was or will be applied. */
    NEVER_APPLIED,
    /** The last attempt was not applied. */
    ATTEMPT_NOT_APPLIED,
    /** An attempt may have been applied, or may still be. */
    UNKNOWN;

    static Outcome named(String name) {
        return Arrays.stream(values()).filter(it -> it.name().equalsIgnoreCase(name)).findAny().orElse(UNKNOWN);
    }
}
