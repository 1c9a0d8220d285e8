//! Every parser of Krita's that takes bytes from a client, a peer or a disk, tried on any bytes.
//!
//! A [`Target`] is a plain function: it must neither panic nor hang, and take little memory, whatever it is given. The
//! ordinary tests run each for a moment (`tests/inputs.rs`), `cargo xtask fuzz` for as long as one likes.
//!
//! Real messages and files, changed a little, come further into a parser than chance does: `corpus/TARGET` holds some,
//! made by [`Target::examples`], and what was once found to be wrong.
//!
//! - [`wire`]: frames, gossip and the messages of Raft. [`state`]: what is replicated, and files beside the logs.
//! - [`text`]: `krita.yaml`, and what commands read. [`disk`]: the files of the storage engine.
//! - [`json`]: filters, patches and the values that they read.
//! - [`doors`]: a simulated node, spoken to by strangers, clients and nodes.

pub mod disk;
pub mod doors;
pub mod json;
mod message;
pub mod mutation;
pub mod state;
pub mod text;
pub mod wire;

/// Something that takes any bytes.
#[derive(Clone, Copy)]
pub struct Target {
    /// Its name, which is that of its folder of examples, too.
    pub name: &'static str,
    /// Tries it.
    pub run: fn(&[u8]),
    /// Makes what it is meant for.
    pub examples: fn() -> Vec<Vec<u8>>,
    /// How many changed examples the ordinary tests try: a second's worth.
    pub tries: u32,
}

/// All of them.
pub const TARGETS: [Target; 21] = [
    Target { name: "frames", run: wire::frames, examples: wire::frame_examples, tries: 20_000 },
    Target { name: "gossip", run: wire::gossip, examples: wire::gossip_examples, tries: 10_000 },
    Target { name: "raft", run: wire::raft, examples: wire::raft_examples, tries: 10_000 },
    Target { name: "membership", run: wire::membership, examples: wire::membership_examples, tries: 20_000 },
    Target { name: "command", run: state::command, examples: state::command_examples, tries: 20_000 },
    Target { name: "machine", run: state::machine, examples: state::machine_examples, tries: 20_000 },
    Target { name: "meta", run: state::meta, examples: state::meta_examples, tries: 5_000 },
    Target {
        name: "small_file",
        run: state::small_file,
        examples: state::small_file_examples,
        tries: 20_000,
    },
    Target { name: "config", run: text::config, examples: text::config_examples, tries: 1_000 },
    Target { name: "import", run: text::import, examples: text::import_examples, tries: 5_000 },
    Target { name: "batch", run: text::batch, examples: text::batch_examples, tries: 5_000 },
    Target { name: "backup", run: text::backup, examples: text::backup_examples, tries: 5_000 },
    Target { name: "json", run: json::json, examples: json::json_examples, tries: 10_000 },
    Target { name: "log_files", run: disk::files, examples: disk::file_examples, tries: 1_000 },
    Target { name: "log_open", run: disk::open, examples: disk::open_examples, tries: 100 },
    Target { name: "stranger", run: doors::stranger, examples: doors::stranger_examples, tries: 300 },
    Target { name: "client", run: doors::client, examples: doors::client_examples, tries: 300 },
    Target { name: "node", run: doors::node, examples: doors::node_examples, tries: 300 },
    Target { name: "grpc", run: doors::grpc, examples: doors::grpc_examples, tries: 300 },
    Target { name: "rest", run: doors::rest, examples: doors::rest_examples, tries: 300 },
    Target { name: "server", run: wire::server, examples: wire::server_examples, tries: 10_000 },
];

/// The target of this name.
///
/// # Panics
/// If there is none.
pub fn target(name: &str) -> Target {
    let found = TARGETS.into_iter().find(|target| target.name == name);
    found.unwrap_or_else(|| panic!("no target is called {name}"))
}
