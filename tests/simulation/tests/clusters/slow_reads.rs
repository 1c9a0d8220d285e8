//! A read sees one consistent state, however long it takes.

use krita_simulation::slow_reads;

#[test]
fn slow_batch_ignores_later_writes() {
    slow_reads::slow_batch_ignores_later_writes(1);
}

#[test]
fn waiting_page_reads_from_its_pinned_view() {
    slow_reads::waiting_page_reads_from_its_pinned_view(1);
}
