//! `kritactl support-bundle`: collects what the reachable nodes know about themselves into one archive.
//!
//! Each node is asked directly, so the command needs no quorum. What cannot be collected is listed in the archive and
//! does not fail the command. [`contents`] decides what may be in the files.

mod contents;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use kritaclient::blocking::Client;
use kritaclient::{Error, MemberHealth, v1};
use serde_json::{Value, json};

use self::contents::{Keys, MetricsRedactor};
use super::cert::timestamp;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::health::{check_access, fetch_health};
use crate::note;
use crate::output::Printer;
use crate::save::{self, Secrecy};

/// How many nodes are asked at once.
const REQUESTS_IN_FLIGHT_MAX: usize = 16;

/// The arguments of `kritactl support-bundle`.
#[derive(Args, Debug)]
#[command(after_help = "\
Collects the status, settings, jobs, events, metrics, slow requests and recent log of every reachable node. It needs \
the monitor permission, but no quorum. The archive contains no token, private key or value.

Examples:
  kritactl support-bundle
  kritactl support-bundle incident.tar.gz --include-keys")]
pub struct SupportBundleArguments {
    /// The new archive, or - for stdout [default: krita-support-TIME.tar.gz].
    pub file: Option<PathBuf>,
    /// Include key names, prefixes, and error texts that may contain them. Requires read permission on all keys.
    #[arg(long)]
    pub include_keys: bool,
}

/// The files of the archive, and what is missing from them.
#[derive(Default)]
struct Bundle {
    files: Vec<(String, String)>,
    missing: Vec<String>,
}

pub(super) fn run(target: &Target, arguments: &SupportBundleArguments, print: &mut Printer<'_>) -> Result {
    let seconds = krita_toolkit::unix_time().as_secs();
    let folder = format!("krita-support-{}", timestamp(seconds).replace(['-', ':'], ""));
    let path = arguments.file.clone().unwrap_or_else(|| format!("{folder}.tar.gz").into());
    let is_stdout = path == Path::new("-");
    if is_stdout && io::stdout().is_terminal() {
        return Err(Failure::Usage(
            "cannot write an archive to a terminal: redirect stdout, or name a file".into(),
        ));
    }
    let cannot_write = |reason: String| refused!("cannot write {}: {reason}", path.display());
    if !is_stdout && path.exists() {
        return Err(cannot_write("it exists; choose another name".to_owned()));
    }
    let members = fetch_health(target, true)?;
    check_access(&members)?;
    let reached = members.iter().filter(|member| member.status.is_ok()).count();
    if let Some(error) = members.iter().find_map(|it| it.status.as_ref().err()).filter(|_| reached == 0) {
        return Err(error.clone().into());
    }
    let keys = if arguments.include_keys { Keys::Included } else { Keys::Withheld };
    let mut bundle = collect(target, &members, keys)?;
    let summary = json!({
        "created": timestamp(seconds), "kritactl_version": env!("CARGO_PKG_VERSION"), "nodes": members.len(),
        "nodes_reached": reached, "includes_keys": arguments.include_keys, "missing": bundle.missing,
    });
    bundle.add_json("summary.json".to_owned(), &summary);
    let archive = bundle.archive(&folder, seconds)?;
    bundle.missing.iter().for_each(|missing| note::say(format_args!("note: the bundle lacks {missing}")));
    if is_stdout {
        return Ok(print.bytes(&archive)?);
    }
    save::create_binary(&path, &archive, Secrecy::Secret).map_err(|error| cannot_write(error.to_string()))?;
    let (file, bytes, nodes) = (path.display().to_string(), archive.len(), members.len());
    print.line(
format_args!("wrote {file} ({bytes} bytes) with data from {reached} of {nodes} nodes"),
json!({ "file": file, "bytes": bytes, "nodes": nodes, "nodes_reached": reached, "missing": bundle.missing }),
)
}

fn collect(target: &Target, members: &[MemberHealth], keys: Keys) -> Result<Bundle> {
    let client = target.client()?;
    let (mut bundle, mut redactor) = (Bundle::default(), MetricsRedactor::new(keys));
    let members: Vec<MemberHealth> = members.iter().map(|member| contents::redacted(member, keys)).collect();
    bundle.add_json("status.json".to_owned(), &contents::cluster_status(&members));
    let (mut copies, mut events) = (Vec::new(), None::<v1::EventList>);
    let request = v1::DiagnosticsRequest { keys: keys == Keys::Included };
    for (member, reply) in members.iter().zip(fetch_diagnostics(client, &members, request)) {
        let name = if member.node_id.is_empty() { &member.address } else { &member.node_id };
        let folder = format!("nodes/{}-{}", member.node_number, file_name(name));
        if let Ok(status) = &member.status {
            bundle.add_json(format!("{folder}/status.json"), &contents::node_status(status));
            bundle.add_json(format!("{folder}/requests.json"), &contents::requests(status));
        }
        let last_id = |list: &v1::EventList| list.events.last().map(|event| event.id);
        let diagnostics = reply.map(|reply| {
            events = events.take().into_iter().chain(reply.events).max_by_key(last_id);
            reply.diagnostics
        });
        match diagnostics {
            Err(error) => bundle.missing.push(format!("the metrics and the log of {name}: {error}")),
            Ok(None) => bundle.missing.push(format!("the metrics and the log of {name}: it returned none")),
            Ok(Some(diagnostics)) if keys == Keys::Included && !diagnostics.log_has_keys => {
                let message = "cannot include keys: the token needs read permission on all keys";
                return Err(Error::new(kritaclient::ErrorCode::PermissionDenied, message).into());
            }
            Ok(Some(diagnostics)) => {
                bundle.files.push((format!("{folder}/log.jsonl"), contents::log(&diagnostics.log)));
                bundle
                    .add_json(format!("{folder}/config.json"), &contents::named_values(&diagnostics.config));
                copies.extend(contents::metadata(&diagnostics));
                bundle.files.push((format!("{folder}/metrics.txt"), redactor.redact(&diagnostics.metrics)));
            }
        }
    }
    // If no node has returned a copy of the metadata, the cluster may still have a quorum.
    match copies.into_iter().max_by_key(|it| it.applied_index).map_or_else(|| client.read_cluster(true), Ok) {
        Ok(state) => {
            bundle.add_json("settings.json".to_owned(), &contents::settings(&state));
            bundle.add_json("metadata.json".to_owned(), &contents::members_and_jobs(&state));
        }
        Err(error) => bundle.missing.push(format!("the settings and the jobs: {error}")),
    }
    match events {
        Some(events) => bundle.add_json("events.json".to_owned(), &contents::events(events, keys)),
        None => bundle.missing.push("the events: no reachable node has any".to_owned()),
    }
    Ok(bundle)
}

/// The diagnostics and the events of each member. A member that is unreachable is not asked again.
pub(super) fn fetch_diagnostics(
    client: &Client,
    members: &[MemberHealth],
    request: v1::DiagnosticsRequest,
) -> Vec<Result<v1::NodeStatusReply, Error>> {
    let fetch = |member: &MemberHealth| match &member.status {
        Ok(_) => client.node_diagnostics(&member.address, request),
        Err(error) => Err(error.clone()),
    };
    let in_parallel = |members: &[MemberHealth]| {
        std::thread::scope(|scope| {
            let threads: Vec<_> = members.iter().map(|member| scope.spawn(move || fetch(member))).collect();
            threads.into_iter().map(|it| it.join().expect("a request does not panic")).collect::<Vec<_>>()
        })
    };
    members.chunks(REQUESTS_IN_FLIGHT_MAX).flat_map(in_parallel).collect()
}

/// Makes a node's name safe to use as a file name.
fn file_name(name: &str) -> String {
    name.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"-_.".contains(letter), "_")
}

impl Bundle {
    fn add_json(&mut self, path: String, value: &Value) {
        self.files.push((path, format!("{value:#}\n")));
    }

    /// Packs the files into one folder of a compressed tar archive.
    fn archive(&self, folder: &str, modified_seconds: u64) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (path, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(modified_seconds);
            archive.append_data(&mut header, format!("{folder}/{path}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}
