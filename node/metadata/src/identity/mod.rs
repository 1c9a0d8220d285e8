//! A node's identity and its cluster record: two small files at the top of the data directory.
//!
//! `identity` is created when the data directory is first used. Its random UUID distinguishes a node from a wiped one
//! with the same name. `cluster` holds the cluster record once the node has accepted it (see [`forming`]). Each file is
//! replaced atomically and durably.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic: "KRITAIDN" or "KRITACLU"
//!      8     4  format version: 1; or a `FormatMark`, with the same bytes, once the cluster uses newer formats
//!     12     4  body length in bytes
//!     16     4  CRC-32 over bytes 0 to 15 and the body
//!     20     -  body
//!
//! body of identity: node uuid (16), then the node id (UTF-8)
//! body of cluster:  1: 0 (accepted) or 1 (formed), then a krita.v1.ClusterRecord; or
//!                   1: 2 (joined), the node's number (4), then the krita.v1.ClusterRecord that others formed
//! ```
//!
//! Each file is stored twice ([`crate::twin_files`]), and a corrupt copy is restored from the other. If
//! neither copy is usable, because it is foreign, newer or corrupt, the error names the file. This module never
//! repairs, replaces or removes such a file: it may be the only evidence of what the node has promised.

use std::io;
use std::path::{Path, PathBuf};

use krita_proto::feature::FEATURE_MIN;
use krita_proto::old_logs;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_runtime::Runtime;
use prost::Message;

use crate::placement::shards_for_cores;
use crate::twin_files;
use crate::twin_files::Twins;

pub mod forming;
mod uuid;

pub use self::uuid::{ClusterId, NodeUuid};

/// The file with the node's name and UUID.
pub const IDENTITY_FILE: &str = "identity";

/// The file with the cluster record.
pub const CLUSTER_FILE: &str = "cluster";

/// The maximum number of members in a cluster record.
pub const MEMBERS_MAX: usize = 1024;

const FORMAT_VERSION: u32 = 1;

/// The newest format that this version reads.
const FORMAT_MAX: u32 = FormatMark::StartVersion as u32;

/// A format version of these files that older releases refuse to open. Each variant names the feature whose data
/// those releases could not read. Old directories can also have the marks 2 to 4.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FormatMark {
    /// Keys that are placed by their hash tags.
    HashTags = 5,
    /// Encryption at rest. Only encrypted directories have this mark, so a later mark on the identity file must record
    /// that separately.
    Encrypted = 6,
    /// A cluster record that names its first feature version. Only the cluster file has this mark.
    StartVersion = 7,
}

/// The first byte of the cluster file's body on a node that joined an existing cluster.
const JOINED: u8 = 2;

/// The encoded `auto_shards` of a record with `founder_cores`. Releases that would ignore those cores reject it.
const SHARDS_BY_CORES: u32 = u32::MAX;

/// Replaces [`SHARDS_BY_CORES`] if the record [needs a shard per core](ClusterRecord::needs_shard_per_core).
/// Releases that would derive more shards from the cores reject it.
const SHARD_PER_CORE: u32 = u32::MAX - 1;

const HEADER_BYTES: usize = 20;
const FILE_BYTES_MAX: usize = 1024 * 1024;
const IDENTITY_MAGIC: [u8; 8] = *b"KRITAIDN";
const CLUSTER_MAGIC: [u8; 8] = *b"KRITACLU";

/// A node's identity. It is created once, with the data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The node's name, as configured when the directory was created.
    pub node_id: String,
    /// Identifies this data directory.
    pub node_uuid: NodeUuid,
}

/// One member of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's number, which the cluster assigns, starting at 1.
    pub number: u32,
    /// The node's name.
    pub node_id: String,
    /// The UUID of the only data directory that may vote under this number.
    pub node_uuid: NodeUuid,
    /// Its advertised address.
    pub address: String,
}

/// The facts that are fixed when a cluster is formed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterRecord {
    /// The cluster's name. It prevents connections to the wrong cluster.
    pub cluster_name: String,
    /// The cluster's id. It distinguishes the cluster from a recreated one with the same name.
    pub cluster_id: ClusterId,
    /// The founding members, sorted by address and numbered from 1 in that order. Their UUIDs and addresses are
    /// distinct.
    pub members: Vec<Member>,
    /// The number of slices.
    pub shard_count: u32,
    /// The initial number of shards, if the cluster was formed to shard automatically. With `founder_cores`, it is
    /// [`shards_for_cores`], and otherwise at most one per slice. `None`: the cluster started with one shard per slice.
    pub auto_shards: Option<u32>,
    /// The number of cores of each member, if the cluster started with the setting `balance_cores`; otherwise empty.
    pub founder_cores: Vec<u32>,
    /// How keys were placed at the start.
    pub placement: KeyPlacement,
    /// Replicas of each shard; at most the number of members.
    pub replication_factor: u32,
    /// The first feature version, from 24 on. `None`: the other fields imply it.
    pub start_feature: Option<u32>,
}

impl ClusterRecord {
    /// The number of data shards with which the cluster started. They are numbered from 1.
    pub fn founding_shards(&self) -> u32 {
        self.auto_shards.unwrap_or(self.shard_count)
    }

    /// Whether the cluster started with the setting `balance_cores`.
    pub fn balances_cores(&self) -> bool {
        !self.founder_cores.is_empty()
    }

    /// Whether the cluster started with fewer shards than it would have without [`old_logs::SHARD_PER_CORE`].
    pub fn needs_shard_per_core(&self) -> bool {
        let paired = shards_for_cores(&self.founder_cores, self.replication_factor, FEATURE_MIN);
        self.founding_shards() < paired && self.balances_cores()
    }

    /// The member whose data directory this is.
    pub fn member_by_uuid(&self, node_uuid: NodeUuid) -> Option<&Member> {
        self.members.iter().find(|member| member.node_uuid == node_uuid)
    }

    /// The member at this address.
    pub fn member_by_address(&self, address: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.address == address)
    }

    /// The member with this number.
    pub fn member_by_number(&self, number: u32) -> Option<&Member> {
        self.members.iter().find(|member| member.number == number)
    }
}

/// Why a message is not a valid cluster record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cluster record: {0}")]
pub struct InvalidRecord(pub &'static str);

impl From<&ClusterRecord> for v1::ClusterRecord {
    fn from(record: &ClusterRecord) -> Self {
        Self {
            cluster_name: record.cluster_name.clone(),
            cluster_id: record.cluster_id.to_bytes(),
            members: record.members.iter().map(v1::Member::from).collect(),
            shard_count: if record.start_feature.is_some() { 0 } else { record.shard_count },
            start: record
                .start_feature
                .map(|feature_version| v1::ClusterStart { feature_version, slice_count: record.shard_count }),
            replication_factor: record.replication_factor,
            auto_shards: if record.needs_shard_per_core() {
                SHARD_PER_CORE
            } else if record.balances_cores() {
                SHARDS_BY_CORES
            } else {
                record.auto_shards.unwrap_or(0)
            },
            founder_cores: record.founder_cores.clone(),
            hash_tags: record.placement.uses_tags(),
        }
    }
}

impl From<&Member> for v1::Member {
    fn from(member: &Member) -> Self {
        Self {
            node_number: member.number,
            node_id: member.node_id.clone(),
            node_uuid: member.node_uuid.to_bytes(),
            address: member.address.clone(),
        }
    }
}

impl TryFrom<&v1::ClusterRecord> for ClusterRecord {
    type Error = InvalidRecord;

    fn try_from(message: &v1::ClusterRecord) -> Result<Self, InvalidRecord> {
        let cluster_id =
            ClusterId::from_bytes(&message.cluster_id).ok_or(InvalidRecord("cluster id is not 16 bytes"))?;
        if message.cluster_name.is_empty() {
            return Err(InvalidRecord("cluster name is empty"));
        }
        if message.members.is_empty() || message.members.len() > MEMBERS_MAX {
            return Err(InvalidRecord("number of members out of range"));
        }
        let mut members = Vec::with_capacity(message.members.len());
        for (number, member) in (1..).zip(&message.members) {
            if member.node_number != number {
                return Err(InvalidRecord("members are not numbered from 1"));
            }
            let node_uuid =
                NodeUuid::from_bytes(&member.node_uuid).ok_or(InvalidRecord("node UUID is not 16 bytes"))?;
            let (node_id, address) = (member.node_id.clone(), member.address.clone());
            members.push(Member { number, node_id, node_uuid, address });
        }
        if members.windows(2).any(|pair| pair[0].address >= pair[1].address) {
            return Err(InvalidRecord("members are not sorted by distinct addresses"));
        }
        let mut uuids: Vec<_> = members.iter().map(|member| member.node_uuid).collect();
        uuids.sort_unstable();
        if uuids.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(InvalidRecord("two members have the same UUID"));
        }
        let shard_count = message.start.map_or(message.shard_count, |start| start.slice_count);
        if shard_count == 0 || shard_count > krita_proto::routing::SHARDS_MAX {
            return Err(InvalidRecord("number of shards out of range"));
        }
        let auto_shards = decode_auto_shards(message, shard_count)?;
        let factor = message.replication_factor;
        if factor == 0 || factor as usize > members.len() {
            return Err(InvalidRecord("replication factor out of range"));
        }
        Ok(Self {
            cluster_name: message.cluster_name.clone(),
            cluster_id,
            members,
            shard_count,
            auto_shards,
            founder_cores: message.founder_cores.clone(),
            placement: KeyPlacement::from_wire(message.hash_tags),
            replication_factor: factor,
            start_feature: message.start.map(|start| start.feature_version),
        })
    }
}

fn decode_auto_shards(message: &v1::ClusterRecord, shard_count: u32) -> Result<Option<u32>, InvalidRecord> {
    let cores = &message.founder_cores;
    if cores.is_empty() && message.auto_shards <= shard_count {
        return Ok((message.auto_shards != 0).then_some(message.auto_shards));
    }
    let feature = if message.auto_shards == SHARD_PER_CORE { old_logs::SHARD_PER_CORE } else { FEATURE_MIN };
    let is_valid = matches!(message.auto_shards, SHARDS_BY_CORES | SHARD_PER_CORE)
        && cores.len() == message.members.len()
        && cores.iter().all(|cores| (1..=u32::from(u16::MAX)).contains(cores));
    match is_valid {
        true => Ok(Some(shards_for_cores(cores, message.replication_factor, feature))),
        false => Err(InvalidRecord("initial numbers of shards or cores out of range")),
    }
}

/// A founding node's durable state in the forming protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterState {
    /// The only record that this data directory will ever accept.
    pub record: ClusterRecord,
    /// True once every member has accepted the record, which makes it final.
    pub formed: bool,
}

/// The durable state of a node that joined an existing cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Joined {
    /// This node's number in the cluster. It is greater than every number in the record.
    pub number: u32,
    /// The record with which the cluster was formed. It does not name this node.
    pub record: ClusterRecord,
}

/// The content of the cluster file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The node is a founding member.
    Founder(ClusterState),
    /// The node joined later.
    Joined(Joined),
}

/// Why the data directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A disk operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file is not one of Krita's.
    #[error("{} is not a Krita file: choose another data_directory, or move the file away", .0.display())]
    Foreign(PathBuf),
    /// A newer version of Krita wrote it.
    #[error(
        "{} has format {format}, but this version supports formats up to {FORMAT_MAX}: \
         run the version that wrote it, or a newer one",
        path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format found.
        format: u32,
    },
    /// The file's bytes are not those that were written.
    #[error(
        "{} is corrupt ({reason}): restore it from a copy; with a new file, the cluster would not recognize this node",
        path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        reason: &'static str,
    },
    /// The directory belongs to another node.
    #[error(
        "{} was created for node_id \"{recorded}\", but node_id is \"{configured}\": correct node_id or data_directory",
        path.display()
    )]
    OtherNode {
        /// The identity file.
        path: PathBuf,
        /// The node id in the file.
        recorded: String,
        /// The configured node id.
        configured: String,
    },
    /// The directory contains data but no identity file.
    #[error(
        "{} contains \"{found}\" but no identity file, so it is not a new data directory: restore its identity file, \
         or choose an empty directory",
        directory.display()
    )]
    NotFresh {
        /// The data directory.
        directory: PathBuf,
        /// The name of one of its entries.
        found: String,
    },
}

/// Reads the directory's identity; `None` if the directory is new. It changes nothing, so the caller can use it before
/// taking the directory's lock, which creates a file. `logs` are the node's log files, which may be in the directory.
///
/// # Errors
/// The directory is not this node's, or cannot be used.
pub async fn check_directory(
    runtime: &Runtime,
    directory: &Path,
    logs: &[&Path],
    node_id: &str,
) -> Result<Option<Identity>, IdentityError> {
    Ok(find_identity(runtime, directory, logs, node_id).await?.map(|found| found.value))
}

/// Whether the directory with this identity file cannot be opened without an encryption key.
pub fn is_encrypted(found: &Twins<Identity>) -> bool {
    found.content() == seal_as(FormatMark::Encrypted as u32, &IDENTITY_MAGIC, &encode_identity(&found.value))
}

/// Like [`check_directory`], but returns the file, for [`repair_or_create`].
///
/// # Errors
/// The directory is not this node's, or cannot be used.
pub async fn find_identity(
    runtime: &Runtime,
    directory: &Path,
    logs: &[&Path],
    node_id: &str,
) -> Result<Option<Twins<Identity>>, IdentityError> {
    let path = directory.join(IDENTITY_FILE);
    let Some(found) = read_checked(runtime, &path, &IDENTITY_MAGIC, decode_identity).await? else {
        refuse_unless_fresh(runtime, directory, logs).await?;
        return Ok(None);
    };
    if found.value.node_id != node_id {
        let (recorded, configured) = (found.value.node_id, node_id.to_owned());
        return Err(IdentityError::OtherNode { path, recorded, configured });
    }
    Ok(Some(found))
}

/// Returns the identity that [`find_identity`] has found, or creates one if the directory is new; durable on return.
/// The caller holds the directory's lock.
///
/// # Errors
/// The disk failed.
pub async fn repair_or_create(
    runtime: &Runtime,
    directory: &Path,
    found: Option<Twins<Identity>>,
    node_id: &str,
) -> Result<Identity, IdentityError> {
    let path = directory.join(IDENTITY_FILE);
    if let Some(found) = found {
        return found.repair(runtime).await.map_err(|source| IdentityError::Io { path, source });
    }
    let identity = Identity { node_id: node_id.to_owned(), node_uuid: NodeUuid::random(runtime) };
    write_checked(runtime, &path, &seal(&IDENTITY_MAGIC, &encode_identity(&identity))).await?;
    Ok(identity)
}

/// Rewrites the identity file in a format that older releases refuse, unless the file already has a later format;
/// durable on return.
///
/// # Errors
/// The disk failed; the file is intact in one of the two formats.
pub async fn exclude_older_releases(
    runtime: &Runtime,
    directory: &Path,
    identity: &Identity,
    mark: FormatMark,
) -> Result<(), IdentityError> {
    let path = directory.join(IDENTITY_FILE);
    let sealed = |format| seal_as(format, &IDENTITY_MAGIC, &encode_identity(identity));
    let found = runtime.read_small_file(&path, FILE_BYTES_MAX).await;
    if found.is_ok_and(|found| (mark as u32..=FORMAT_MAX).any(|format| found == sealed(format))) {
        return Ok(());
    }
    write_checked(runtime, &path, &sealed(mark as u32)).await
}

/// Reads the cluster file; `None` if the node has neither accepted a record nor joined. The caller holds the
/// directory's lock.
///
/// # Errors
/// The file cannot be used.
pub async fn load_cluster(runtime: &Runtime, directory: &Path) -> Result<Option<Origin>, IdentityError> {
    let path = directory.join(CLUSTER_FILE);
    let found = read_checked(runtime, &path, &CLUSTER_MAGIC, decode_cluster).await?;
    let Some(found) = found else { return Ok(None) };
    found.repair(runtime).await.map(Some).map_err(|source| IdentityError::Io { path, source })
}

/// Replaces the cluster file; durable on return.
///
/// # Errors
/// The disk failed. The file holds either the old or the new state, intact.
pub async fn store_cluster(
    runtime: &Runtime,
    directory: &Path,
    state: &ClusterState,
) -> Result<(), IdentityError> {
    let content = seal_cluster(&state.record, &encode_cluster(state));
    write_checked(runtime, &directory.join(CLUSTER_FILE), &content).await
}

/// Records that this node has joined a cluster; durable on return. The directory must not belong to another cluster.
///
/// # Errors
/// The disk failed. The record may or may not have been stored.
pub async fn store_joined(runtime: &Runtime, directory: &Path, joined: &Joined) -> Result<(), IdentityError> {
    let content = seal_cluster(&joined.record, &encode_joined(joined));
    write_checked(runtime, &directory.join(CLUSTER_FILE), &content).await
}

/// Fails unless the directory is new. A new identity in a directory with data would give old logs a new owner.
async fn refuse_unless_fresh(
    runtime: &Runtime,
    directory: &Path,
    logs: &[&Path],
) -> Result<(), IdentityError> {
    // Rotated logs, such as `krita.log.1`, count as log files too.
    let is_log = |name: &str| {
        logs.iter().any(|log| {
            let is_here = log.parent().is_some_and(|folder| is_same(folder, directory));
            let rest = log.file_name().and_then(|log| name.strip_prefix(&*log.to_string_lossy()));
            is_here && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        })
    };
    let names = runtime.list_directory(directory).await;
    let names = names.map_err(|source| IdentityError::Io { path: directory.to_owned(), source })?;
    for name in names {
        let name = name.file_name().unwrap_or(name.as_os_str()).to_string_lossy().into_owned();
        // These entries come from an interrupted first start, the directory's lock, or a new file system.
        let harmless = name.starts_with(IDENTITY_FILE)
            || name.trim_start_matches('.').to_ascii_lowercase().starts_with("lock")
            || name == "lost+found"
            || is_log(&name);
        if !harmless {
            return Err(IdentityError::NotFresh { directory: directory.to_owned(), found: name });
        }
    }
    Ok(())
}

fn is_same(one: &Path, other: &Path) -> bool {
    match (std::path::absolute(one), std::path::absolute(other)) {
        (Ok(one), Ok(other)) => one == other,
        _ => false,
    }
}

fn corrupt(path: &Path, reason: &'static str) -> IdentityError {
    IdentityError::Corrupt { path: path.to_owned(), reason }
}

fn encode_identity(identity: &Identity) -> Vec<u8> {
    let mut body = identity.node_uuid.0.to_vec();
    body.extend_from_slice(identity.node_id.as_bytes());
    body
}

/// Decodes the body of the identity file. The error describes the corruption.
pub fn decode_identity(body: &[u8]) -> Result<Identity, &'static str> {
    let (uuid, node_id) = body.split_first_chunk::<16>().ok_or("the node UUID is truncated")?;
    let node_id = std::str::from_utf8(node_id).map_err(|_| "the node id is not UTF-8")?;
    Ok(Identity { node_id: node_id.to_owned(), node_uuid: NodeUuid(*uuid) })
}

fn encode_cluster(state: &ClusterState) -> Vec<u8> {
    let mut body = vec![u8::from(state.formed)];
    body.extend_from_slice(&v1::ClusterRecord::from(&state.record).encode_to_vec());
    body
}

fn encode_joined(joined: &Joined) -> Vec<u8> {
    let mut body = vec![JOINED];
    body.extend_from_slice(&joined.number.to_le_bytes());
    body.extend_from_slice(&v1::ClusterRecord::from(&joined.record).encode_to_vec());
    body
}

/// Decodes the body of the cluster file. The error describes the corruption.
pub fn decode_cluster(body: &[u8]) -> Result<Origin, &'static str> {
    match body {
        [formed @ (0 | 1), record @ ..] => {
            let record = decode_record(record)?;
            Ok(Origin::Founder(ClusterState { record, formed: *formed == 1 }))
        }
        [JOINED, one, two, three, four, record @ ..] => {
            let (number, record) = (u32::from_le_bytes([*one, *two, *three, *four]), decode_record(record)?);
            if record.member_by_number(number).is_some() || number == 0 {
                return Err("the node number of a joined node is zero or belongs to a founding member");
            }
            Ok(Origin::Joined(Joined { number, record }))
        }
        _ => Err("it records neither a formed nor a joined cluster"),
    }
}

fn decode_record(record: &[u8]) -> Result<ClusterRecord, &'static str> {
    let message = v1::ClusterRecord::decode(record).map_err(|_| "cannot decode the cluster record")?;
    ClusterRecord::try_from(&message).map_err(|invalid| invalid.0)
}

async fn write_checked(runtime: &Runtime, path: &Path, content: &[u8]) -> Result<(), IdentityError> {
    assert!(content.len() <= FILE_BYTES_MAX, "members and names are bounded");
    let result = twin_files::replace(runtime, path, content).await;
    result.map_err(|source| IdentityError::Io { path: path.to_owned(), source })
}

async fn read_checked<T>(
    runtime: &Runtime,
    path: &Path,
    magic: &[u8; 8],
    decode: impl Fn(&[u8]) -> Result<T, &'static str>,
) -> Result<Option<Twins<T>>, IdentityError> {
    let decode = |path: &Path, content: io::Result<&[u8]>| match content {
        Ok(content) => decode(unseal(path, magic, content)?).map_err(|reason| corrupt(path, reason)),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(IdentityError::Foreign(path.to_owned()))
        }
        Err(source) => Err(IdentityError::Io { path: path.to_owned(), source }),
    };
    twin_files::read(runtime, path, FILE_BYTES_MAX, decode).await
}

fn seal(magic: &[u8; 8], body: &[u8]) -> Vec<u8> {
    seal_as(FORMAT_VERSION, magic, body)
}

/// An older release would ignore a record's placement or first version, and so derive another initial state. The
/// identity file is marked only after the cluster has formed, so this file must exclude those releases itself.
fn seal_cluster(record: &ClusterRecord, body: &[u8]) -> Vec<u8> {
    let format = if record.placement.uses_tags() { FormatMark::HashTags as u32 } else { FORMAT_VERSION };
    let format = if record.start_feature.is_some() { FormatMark::StartVersion as u32 } else { format };
    seal_as(format, &CLUSTER_MAGIC, body)
}

fn seal_as(format: u32, magic: &[u8; 8], body: &[u8]) -> Vec<u8> {
    let mut content = Vec::with_capacity(HEADER_BYTES + body.len());
    content.extend_from_slice(magic);
    content.extend_from_slice(&format.to_le_bytes());
    content.extend_from_slice(&(body.len() as u32).to_le_bytes());
    let checksum = checksum(&content, body);
    content.extend_from_slice(&checksum.to_le_bytes());
    content.extend_from_slice(body);
    content
}

fn unseal<'a>(path: &Path, magic: &[u8; 8], content: &'a [u8]) -> Result<&'a [u8], IdentityError> {
    let Some((header, body)) = content.split_first_chunk::<HEADER_BYTES>() else {
        return Err(corrupt(path, "the header is truncated"));
    };
    if header[..8] != magic[..] {
        return Err(IdentityError::Foreign(path.to_owned()));
    }
    let field = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    // Check the format before the checksum, because a newer format may use another checksum.
    let format = field(8);
    if !(FORMAT_VERSION..=FORMAT_MAX).contains(&format) {
        return Err(IdentityError::Newer { path: path.to_owned(), format });
    }
    if field(12) as usize != body.len() {
        return Err(corrupt(path, "its length does not match its header"));
    }
    if field(16) != checksum(&header[..16], body) {
        return Err(corrupt(path, "its checksum does not match"));
    }
    Ok(body)
}

fn checksum(header: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests;
