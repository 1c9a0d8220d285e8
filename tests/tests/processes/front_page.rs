//! The example of the Rust client, run on a real cluster of three nodes with TLS.

#![allow(clippy::disallowed_methods, reason = "this test uses real processes")]

use krita_tests::process::Cluster;

#[allow(dead_code, reason = "the test does not call its main function")]
#[path = "../../../clients/rust/examples/front_page.rs"]
mod example;

#[test]
fn rust_front_page_example_runs() {
    let cluster = Cluster::start_automatic(3);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let ended = runtime.block_on(example::front_page(cluster.client_options()));
    ended.unwrap_or_else(|error| panic!("{error}"));
}
