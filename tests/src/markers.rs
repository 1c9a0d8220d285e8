//! Markers for keys and values, and a search for them in a node's files that does not rely on the engine.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};

const DIGITS: usize = 16;

/// A text that depends on `name` and does not compress.
pub fn marker(name: &str) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    format!("~{:0DIGITS$x}", hasher.finish())
}

/// The markers in a file, and in every zstd frame within it.
pub fn markers_in(file: &[u8]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut offset = 0;
    for block in file.chunks(4096) {
        // Segments are mostly zeros.
        if block != [0; 4096] {
            for start in offset..offset + block.len() {
                match file[start] {
                    b'~' => found.extend(marker_at(&file[start..])),
                    0x28 => found.extend(frame_at(&file[start..]).iter().flat_map(|plain| markers_in(plain))),
                    _ => {}
                }
            }
        }
        offset += block.len();
    }
    found
}

fn marker_at(bytes: &[u8]) -> Option<String> {
    let text = bytes.get(..=DIGITS).filter(|text| text[1..].iter().all(u8::is_ascii_hexdigit))?;
    String::from_utf8(text.to_vec()).ok()
}

fn frame_at(bytes: &[u8]) -> Option<Vec<u8>> {
    let length = zstd::zstd_safe::find_frame_compressed_size(bytes).ok()?;
    zstd::decode_all(&bytes[..length]).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_marker_that_only_decompression_reveals() {
        let marker = marker("a");
        // zstd stores the literals together, so the dash keeps the two parts of the marker apart.
        let plain = format!("{}-", &marker[..12]).repeat(50) + &marker;
        let file = [&[1, 2, 3][..], &zstd::encode_all(plain.as_bytes(), 1).unwrap(), &[4]].concat();
        assert!(!String::from_utf8_lossy(&file).contains(&marker));
        assert_eq!(markers_in(&file), BTreeSet::from([marker]));
    }
}
