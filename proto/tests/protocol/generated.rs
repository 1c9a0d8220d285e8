//! Checks that the generated types match the published .proto files, and were not edited by hand.

#![allow(clippy::disallowed_methods, reason = "the test reads the real source tree")]

use std::path::Path;

#[path = "../../generator/src/checksum.rs"]
mod checksum;

#[test]
fn generated_types_are_up_to_date() {
    let base = Path::new(env!("CARGO_MANIFEST_DIR"));
    let found = checksum::of(base, &checksum::FOLDERS).expect("the folders are there");
    let stored = include_str!("../../src/generated/checksum.txt");
    assert!(found == stored, "run `cargo xtask proto`, and commit proto/src/generated with the .proto files");
}
