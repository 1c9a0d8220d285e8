//! Generates `proto/src/generated` from the published .proto files, without protoc; `cargo xtask proto` runs it.
//! `bytes` fields become `Bytes`, which are slices of the frame. The descriptors of the gRPC services are kept too,
//! for reflection.

mod checksum;

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message;

/// The files whose messages are sent in native frames, between nodes and between clients and nodes.
const NATIVE: [&str; 6] = [
    "krita/v1/admin.proto",
    "krita/v1/backup.proto",
    "krita/v1/data.proto",
    "krita/v1/gossip.proto",
    "krita/v1/meta.proto",
    "krita/v1/peer.proto",
];

/// The files whose messages are sent over gRPC, and the files that they import.
const GRPC: [&str; 5] = [
    "krita/v1/data.proto",
    "krita/v1/service.proto",
    "grpc/health/v1/health.proto",
    "grpc/reflection/v1/reflection.proto",
    "grpc/reflection/v1alpha/reflection.proto",
];

/// The details of gRPC errors. Reflection serves them, so that tools can decode an error; no Rust types are generated.
const REFLECTED: [&str; 2] = ["google/rpc/status.proto", "google/rpc/error_details.proto"];

/// The released messages that have gained fields, each with its last released field.
const EXTENDED: [(&str, &str); 5] = [
    ("ReceiveJobs", "timeout_ms"),
    ("ChangeQueue", "timeout_ms"),
    ("ChangeQueueReply", "settings"),
    ("Watch", "previous"),
    ("Transact", "trace"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let base =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("the generator must be inside krita-proto")?;
    let out = base.join("src/generated");
    if out.exists() {
        fs::remove_dir_all(&out)?;
    }
    fs::create_dir_all(&out)?;
    let descriptors = protox::compile(NATIVE.iter().chain(&GRPC), [base.join("proto")])?;
    let mut published = descriptors.clone();
    published.file.retain(|file| GRPC.contains(&file.name()));
    published.file.extend(protox::compile(REFLECTED, [base.join("generator/reflected")])?.file);
    for file in &mut published.file {
        file.source_code_info = None;
    }
    fs::write(out.join("services.bin"), published.encode_to_vec())?;
    prost_build::Config::new().bytes(["."]).out_dir(&out).compile_fds(descriptors)?;
    // prost omits `Eq` and `Hash` from a message with a list of messages, so a new field would take them from a
    // released type. No message has a float or a map, so all can have them.
    let native = out.join("krita.v1.rs");
    let mut code = fs::read_to_string(&native)?;
    for (message, last) in EXTENDED {
        code = keep_released_shape(&code, message, last).ok_or(format!("cannot find {message}.{last}"))?;
    }
    // prost has omitted `Copy` because of a new field.
    let derived = "PartialEq, Eq, Hash, ::prost::Message)]\npub struct ChangeQueueReply {";
    code = code.replace(derived, &format!("Copy, {derived}"));
    fs::write(&native, code.replace("PartialEq, ::prost::", "PartialEq, Eq, Hash, ::prost::"))?;
    fs::write(out.join(checksum::FILE), checksum::of(base, &checksum::FOLDERS)?)?;
    Ok(())
}

/// Renames the struct `message` to `{message}Extended`, and adds one with the old name that lacks the plain fields
/// after `last`.
fn keep_released_shape(code: &str, message: &str, last: &str) -> Option<String> {
    let head = format!("pub struct {message} {{");
    let at = code.find(&head)?;
    let (start, end) = (code[..at].rfind("\n}\n")? + 3, at + code[at..].find("\n}\n")? + 3);
    let whole = &code[start..end];
    let field = whole.find(&format!("    pub {last}:"))?;
    let cut = field + whole[field..].find('\n')? + 1;
    // prost puts a oneof after all plain fields.
    let rest = whole.find("    #[prost(oneof").map_or("}\n", |oneof| &whole[oneof..]);
    let extended = whole.replace(&head, &format!("pub struct {message}Extended {{"));
    Some([&code[..start], &whole[..cut], rest, &extended, &code[end..]].concat())
}
