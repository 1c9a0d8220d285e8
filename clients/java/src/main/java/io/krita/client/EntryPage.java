package io.krita.client;

import java.util.List;
import java.util.Optional;

/**
 * A part of the results of a scan or a query.
 *
 * @param entries as many as the limit. Only the last page has fewer, perhaps none.
 * @param cursor continues after the entries, in any process. It is empty at the end.
 */
public record EntryPage(List<Entry> entries, Optional<String> cursor) {}
