//! A checksum of `proto/src/generated` and all its sources. The generator stores it, and a test of `krita-proto`, which
//! includes this file, verifies it.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Returns the checksum of the names and contents of all files in `folders`, which are relative to `base`.
pub(crate) fn of(base: &Path, folders: &[&str]) -> io::Result<String> {
    let mut files = Vec::new();
    for folder in folders {
        collect(&base.join(folder), &mut files)?;
    }
    files.sort();
    let mut all = Vec::new();
    for file in files.iter().filter(|file| !file.ends_with(FILE)) {
        let name = file.strip_prefix(base).expect("found below the base");
        let content = fs::read(file)?;
        for part in [name.as_os_str().as_encoded_bytes(), &content] {
            all.extend_from_slice(&(part.len() as u64).to_le_bytes());
            all.extend_from_slice(part);
        }
    }
    Ok(format!("{:016x}\n", twox_hash::XxHash3_64::oneshot(&all)))
}

/// The file with the checksum, next to the generated ones.
pub(crate) const FILE: &str = "checksum.txt";

/// The directories that the checksum covers, relative to `krita-proto`.
pub(crate) const FOLDERS: [&str; 4] = ["proto", "generator/reflected", "generator/src", "src/generated"];

fn collect(folder: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() { collect(&path, files)? } else { files.push(path) }
    }
    Ok(())
}
