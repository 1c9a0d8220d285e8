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
    // Few requests have the field `once`, so it must not enlarge the others.
    prost_build::Config::new().bytes(["."]).boxed("once").out_dir(&out).compile_fds(descriptors)?;
    // prost omits `Eq` and `Hash` from a message with a list of messages. No message has a float or a map, so all can
    // have them.
    let native = out.join("krita.v1.rs");
    let code = fs::read_to_string(&native)?.replace("PartialEq, ::prost::", "PartialEq, Eq, Hash, ::prost::");
    fs::write(native, code)?;
    fs::write(out.join(checksum::FILE), checksum::of(base, &checksum::FOLDERS)?)?;
    Ok(())
}
