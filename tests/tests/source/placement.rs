//! Product code derives a key's position only from a ring or a `KeyPlacement`. The functions that ignore hash tags
//! serve tests and users of the libraries. `clippy.toml` covers `HashRange::contains_key`, which text cannot identify.

use krita_tests::source::files;

/// The names by which the functions are imported or called. Methods of the same name know the placement.
const IGNORE_TAGS: [&str; 6] = [
    "ring_position(",
    "HashRange::of_key(",
    "ring::slice_of",
    " slice_of(",
    "= plan_atomic(",
    "= plan_chunks(",
];

#[test]
fn product_code_does_not_ignore_hash_tags() {
    let is_product =
        |path: &str| ["node/", "backup/", "bin/", "clients/"].iter().any(|folder| path.starts_with(folder));
    let mut misuses = Vec::new();
    for file in files(&[".rs"]).iter().filter(|file| is_product(&file.path) && !file.is_test()) {
        for (number, line) in file.product_code() {
            let defines = line.contains("fn slice_of(") || line.starts_with("pub use ");
            if !defines && IGNORE_TAGS.iter().any(|name| line.contains(name)) {
                misuses.push(format!("{}:{number}", file.path));
            }
        }
    }
    assert!(misuses.is_empty(), "use the ring or a KeyPlacement instead: {misuses:#?}");
}
