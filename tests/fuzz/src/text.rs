//! Fuzzes the files that users and other programs write: `krita.yaml`, and the input of commands.

use std::path::Path;

use krita_cli::parsers;
use krita_node::config::{Sources, load};

/// Parses the input as a `krita.yaml`.
pub fn config(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else { return };
    let sources = Sources {
        file: Some((Path::new("/krita.yaml"), text)),
        memory_bytes: Some(4 << 30),
        ..Sources::default()
    };
    if let Err(errors) = load(sources) {
        assert!(!errors.to_string().is_empty(), "a refusal has a reason");
    }
}

/// A full configuration, and one with unusual YAML syntax.
pub fn config_examples() -> Vec<Vec<u8>> {
    let texts = [
        "cluster_name: shop\nnode_id: one\npeers:\n  - address: \"one:8080\"\n  - address: \"two:8080\"\n\
         data_directory: /data\nport: 8080\ninsecure: true\nshards: 16\nsegment_bytes: 64MiB\nlog_level: info\n\
         election_timeout_ms: 1000\nheartbeat_interval_ms: 100\nconnections_max: 1000\n",
        "{cluster_name: a, peers: [{address: &x \"a:1\"}, {address: *x}], port: 0x1F90, token: !!str 7}\n",
    ];
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}

/// Parses the input as `import` does: as lines, a table or a list.
pub fn import(input: &[u8]) {
    parsers::reads_import(input);
}

/// Example inputs: an export, and files in the other import formats.
pub fn import_examples() -> Vec<Vec<u8>> {
    let export = "{\"krita_export\":1,\"cluster_name\":\"shop\",\"prefix\":\"\"}\n\
                  {\"key\":\"a\",\"value\":\"1\",\"version\":7}\n\
                  {\"key_base64\":\"/w==\",\"value_base64\":\"AP8=\",\"version\":9}\n\
                  {\"krita_export_end\":true,\"keys\":2}\n";
    let others = [
        "[{\"id\": 1, \"name\": \"a \\u00e9\"}, {\"id\": 2, \"name\": {\"b\": [null, 1.5e3]}}]",
        "id,name\n1,\"a \"\"quoted\"\" one\"\n2,\"two\nlines\"\n",
        "key;value\r\na;1\r\nb;2\r\n",
        "key\tvalue\na\t1\n",
    ];
    let utf16 = "key,value\na,1\n".encode_utf16().flat_map(u16::to_le_bytes);
    let mut examples = vec![export.as_bytes().to_vec(), [0xff, 0xfe].into_iter().chain(utf16).collect()];
    examples.extend(others.map(|text| text.as_bytes().to_vec()));
    examples
}

/// Parses the input as the `batch` command does.
pub fn batch(input: &[u8]) {
    parsers::reads_batch(input);
}

/// Example inputs with every operation, in both syntaxes.
pub fn batch_examples() -> Vec<Vec<u8>> {
    let texts = [
        "{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\",\"if_absent\":true}\n{\"op\":\"get\",\"key_base64\":\"/w==\"}\n\
         {\"op\":\"delete\",\"key\":\"c\",\"if_version\":7}\n{\"op\":\"check\",\"key\":\"d\",\"if_version\":0}\n",
        "[{\"put\": {\"key\": \"a\", \"value\": \"1\"}}, {\"delete\": {\"key\": \"b\", \"if_value\": \"2\"}}]",
        "op,key,value\nput,a,1\ndelete,b,\n",
    ];
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}

/// Parses the input as `backup restore` does: as a manifest or a part.
pub fn backup(input: &[u8]) {
    parsers::reads_manifest(input);
    parsers::reads_part(input);
}

/// Example inputs: a backup's manifest and one of its parts.
pub fn backup_examples() -> Vec<Vec<u8>> {
    let manifest = "{\"krita_backup\": 1, \"cluster_name\": \"shop\", \"cluster_id\": \"0a\", \"taken_at\": \"\", \
                    \"keys\": 1, \"shards\": [{\"spans\": [{\"end\": \"Yg==\", \"applied_index\": 9}], \"parts\": \
                    [{\"file\": \"b/1\", \"first_key\": \"YQ==\", \"bytes\": 26, \"sha256\": \"00\"}]}]}";
    let record = |key: &[u8], value: Option<&[u8]>| {
        let length = value.map_or(u32::MAX, |value| value.len() as u32);
        let lengths = [(key.len() as u32).to_le_bytes(), length.to_le_bytes()].concat();
        [&lengths, &9_u64.to_le_bytes()[..], key, value.unwrap_or_default()].concat()
    };
    let part = [&b"krita-b1"[..], &record(b"a", Some(b"1")), &record(b"b", None), &record(b"c", Some(b""))];
    vec![manifest.as_bytes().to_vec(), part.concat()]
}
