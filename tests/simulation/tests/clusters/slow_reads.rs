//! A read sees one consistent state, however long it takes.

use krita_simulation::slow_reads;

#[test]
fn a_slow_batch_has_what_was_there_at_first() {
    slow_reads::a_batch_has_what_was_there_at_first(1);
}

#[test]
fn a_held_page_that_waits_for_memory_has_nothing_newer() {
    slow_reads::a_held_page_has_nothing_newer(1);
}
