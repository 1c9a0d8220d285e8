package io.krita.client;

import java.util.List;

/**
 * A whole transaction or a part of the initial state. An idle watch has an empty page every two seconds.
 *
 * @param changes the writes, in order
 * @param cursor the position after this page, for {@link Options#after}
 * @param isConsistent whether the changes up to here add up to a state that the range had
 * @param resolvedVersion every change up to this version has been delivered
 */
public record WatchPage(List<Change> changes, String cursor, boolean isConsistent, long resolvedVersion) {}
