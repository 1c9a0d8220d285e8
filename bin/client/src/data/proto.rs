//! `proto`: writes the published `.proto` files, which are compiled into the program, so that users need no checkout.

use std::fs;
use std::io;
use std::path::Path;

use serde_json::json;

use crate::failure::{Result, refused};
use crate::output::Printer;

macro_rules! embedded {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!("../../../../proto/proto/", $path)))),*]
    };
}

/// The import path and the text of each file.
const FILES: &[(&str, &str)] = embedded![
    "grpc/health/v1/health.proto",
    "grpc/reflection/v1/reflection.proto",
    "grpc/reflection/v1alpha/reflection.proto",
    "krita/v1/admin.proto",
    "krita/v1/backup.proto",
    "krita/v1/data.proto",
    "krita/v1/gossip.proto",
    "krita/v1/meta.proto",
    "krita/v1/peer.proto",
    "krita/v1/service.proto",
];

/// Writes each file under its import path in `directory`, and prints the paths.
pub(super) fn write(directory: &Path, print: &mut Printer<'_>) -> Result {
    // Print the paths only after all files are written, so that a closed pipe cannot end the command early.
    for (name, text) in FILES {
        let path = directory.join(name);
        write_file(&path, text).map_err(|error| refused!("cannot write {}: {error}", path.display()))?;
    }
    for (name, _) in FILES {
        let path = directory.join(name).display().to_string();
        print.item(|out| writeln!(out, "{path}"), || json!({ "path": path }))?;
    }
    Ok(print.end_list()?)
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    use super::*;
    use crate::output::{Output, Style};

    fn contents(root: &Path) -> BTreeMap<PathBuf, String> {
        let (mut files, mut directories) = (BTreeMap::new(), vec![root.to_owned()]);
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    directories.push(path);
                } else {
                    files.insert(
                        path.strip_prefix(root).unwrap().to_owned(),
                        fs::read_to_string(&path).unwrap(),
                    );
                }
            }
        }
        files
    }

    #[test]
    fn proto_command_writes_every_published_proto_file() {
        let directory = std::env::temp_dir().join(format!("krita-proto-{}", std::process::id()));
        write(&directory, &mut Printer::new(&mut Vec::new(), Output::Text, Style::PLAIN)).unwrap();
        let written = contents(&directory);
        fs::remove_dir_all(&directory).unwrap();
        let published = contents(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/proto"));
        assert!(written == published, "FILES must list {:?}", published.keys());
    }
}
