//! Reads the parts of a node's `krita.yaml` that clients need: the cluster name, node addresses and certificates.

use std::path::{Path, PathBuf};

use krita_proto::text::{InvalidText, decode};
use krita_proto::yaml;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

use crate::profile::{DEFAULT_PORT, DEMO_FOLDER};

/// The name of a node's configuration file.
pub const NODE_FILE: &str = "krita.yaml";

/// A parsed `krita.yaml`.
pub struct NodeFile {
    path: PathBuf,
    keys: Value,
}

impl NodeFile {
    /// Finds the configuration file in `folder`, in its `node1` subdirectory, or in the demo's directory.
    pub fn find(folder: &Path) -> Option<PathBuf> {
        let demo = folder.join(DEMO_FOLDER);
        let places = [folder.join(NODE_FILE), folder.join("node1").join(NODE_FILE)];
        let places = places.into_iter().chain([demo.join("node1").join(NODE_FILE)]);
        places.into_iter().find(|path| path.is_file())
    }

    /// Reads and parses the file.
    ///
    /// # Errors
    /// A message, if the file cannot be read or is not valid YAML.
    pub fn read(path: &Path) -> Result<Self, String> {
        let bytes =
            std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let text = decode(&bytes).map_err(|error| not_text(path, &error))?;
        let keys: Value = yaml::parse(&text, DuplicateKeyPolicy::Error)
            .map_err(|error| format!("{} is not valid YAML: {error}", path.display()))?;
        Ok(Self { path: path.to_owned(), keys })
    }

    /// Returns a scalar setting as text, or `None` if it is not set.
    pub fn text(&self, key: &str) -> Option<String> {
        match self.keys.get(key)? {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            Value::Bool(truth) => Some(truth.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    }

    /// Returns a path setting, resolved against the file's directory.
    pub fn path(&self, key: &str) -> Option<PathBuf> {
        self.text(key).map(|path| self.beside(&path))
    }

    /// Resolves `name` against the file's directory.
    pub fn beside(&self, name: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(name)
    }

    /// Returns the addresses in `peers`, or the node's own address if there are none.
    pub fn nodes(&self) -> Vec<String> {
        let nodes = self.addresses("peers");
        if !nodes.is_empty() {
            return nodes;
        }
        let port = self.text("port").and_then(|port| port.parse().ok()).unwrap_or(DEFAULT_PORT);
        vec![self.text("advertised_address").filter(|it| it != "auto").unwrap_or(format!("127.0.0.1:{port}"))]
    }

    /// Returns the addresses in `join`.
    pub fn join(&self) -> Vec<String> {
        self.addresses("join")
    }

    /// Reads a list of addresses in any form that a node accepts.
    fn addresses(&self, key: &str) -> Vec<String> {
        let address = |line: &Value| line.get("address").unwrap_or(line).as_str().map(str::to_owned);
        match self.keys.get(key) {
            Some(Value::Array(lines)) => lines.iter().filter_map(address).collect(),
            Some(Value::String(text)) => text
                .split(',')
                .map(str::trim)
                .filter(|address| !address.is_empty())
                .map(str::to_owned)
                .collect(),
            Some(_) | None => Vec::new(),
        }
    }

    /// Whether TLS is disabled.
    pub fn is_insecure(&self) -> bool {
        self.text("insecure").as_deref() == Some("true")
    }

    /// Returns the configured certificate directory, if it contains `ca.crt`.
    pub fn certificates(&self) -> Option<PathBuf> {
        self.path("tls_cert_path").filter(|folder| folder.join("ca.crt").is_file())
    }
}

/// Reads a PEM file. Accepts UTF-8, UTF-16 with a byte-order mark, and indented lines.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read_pem(path: &Path) -> std::io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    let flush = |text: String| -> String {
        text.split_inclusive('\n').map(|line| line.trim_start_matches([' ', '\t'])).collect()
    };
    match decode(&bytes) {
        Ok(text) => Ok(flush(text).into_bytes()),
        // Text outside the PEM blocks may have any encoding.
        Err(InvalidText::Utf8 { .. }) => Ok(bytes),
        Err(error @ (InvalidText::Nul | InvalidText::Utf16)) => Err(std::io::Error::other(error)),
    }
}

/// Reads a token from a file such as `admin.token`.
///
/// # Errors
/// A message, if the file cannot be read or is not text.
pub fn read_token(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let text = decode(&bytes).map_err(|error| not_text(path, &error))?;
    Ok(text.trim().to_owned())
}

fn not_text(path: &Path, error: &InvalidText) -> String {
    format!("cannot read {}: {error}: save it as UTF-8", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_address_list_forms_are_parsed() {
        let file = |text: &str| NodeFile {
            path: PathBuf::new(),
            keys: serde_saphyr::from_str(text).expect("it is YAML"),
        };
        let lists = ["[\"a:1\", \"b:2\"]", "[{address: \"a:1\"}, {address: \"b:2\"}]", "\"a:1, b:2,\""];
        for list in lists {
            let known = file(&format!("peers: {list}"));
            assert_eq!(
                (known.nodes(), known.join().len()),
                (vec!["a:1".to_owned(), "b:2".to_owned()], 0),
                "{list}"
            );
            let new = file(&format!("port: 7\njoin: {list}"));
            assert_eq!(new.join(), ["a:1", "b:2"], "{list}");
            assert_eq!(new.nodes(), ["127.0.0.1:7"], "without peers, clients use the node itself");
        }
        assert!(file("peers:\njoin: []").join().is_empty());
    }

    #[test]
    fn files_may_be_utf8_or_utf16_with_a_bom() {
        let file = std::env::temp_dir().join(format!("krita-client-saved-{}", std::process::id()));
        let saves: [fn(&str) -> Vec<u8>; 2] = [
            |text| text.as_bytes().to_vec(),
            |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ];
        let begin = "-----BEGIN CERTIFICATE-----\r\n";
        for (save, mark) in [(saves[0], ""), (saves[0], "\u{feff}"), (saves[1], "\u{feff}")] {
            std::fs::write(&file, save(&format!("{mark}secret\r\n"))).unwrap();
            assert_eq!(read_token(&file), Ok("secret".to_owned()));
            std::fs::write(&file, save(&format!("{mark}{begin}"))).unwrap();
            assert_eq!(read_pem(&file).unwrap(), begin.as_bytes());
            std::fs::write(&file, save(&format!("{mark}    {begin}\t{begin}"))).unwrap();
            assert_eq!(read_pem(&file).unwrap(), begin.repeat(2).as_bytes());
        }
        std::fs::write(&file, saves[1](begin)).unwrap();
        assert!(read_token(&file).unwrap_err().contains("without a byte-order mark"));
        assert!(read_pem(&file).unwrap_err().to_string().contains("without a byte-order mark"));
        let noted = [b"M\xfcller\n", begin.as_bytes()].concat();
        std::fs::write(&file, &noted).unwrap();
        assert_eq!(read_pem(&file).unwrap(), noted);
        assert!(read_token(&file).is_err());
        std::fs::remove_file(&file).unwrap();
    }
}
