//! A real S3 server on loopback, for tests of backups: MinIO or SeaweedFS. Both have conditional writes.
//! [`Proxy`] injects faults between it and a command. Tests reach the objects with `curl`, independently of the
//! product's S3 client.
//!
//! Every command that is given an `s3://` URL must first pass through [`S3Server::configure`] or [`isolate`], so that
//! it can reach neither Amazon nor an instance metadata service.

#![allow(clippy::disallowed_methods, reason = "the server is a real process")]

mod proxy;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use proxy::Upstream;
pub use proxy::{Fault, Proxy, Request};

use crate::machine::{TestDirectory, end, free_ports, run, wait_until};

/// The bucket that exists when the server has started.
pub const BUCKET: &str = "backups";
/// The ID of the only access key.
pub const ACCESS_KEY_ID: &str = "krita-test";
/// Its secret.
pub const SECRET_ACCESS_KEY: &str = "krita-test-secret";

/// The name of the server's only KMS key.
pub const KMS_KEY_ID: &str = "test-key";

const START_MAX: Duration = Duration::from_secs(60);

/// A running server. Dropping it kills it.
#[derive(Debug)]
pub struct S3Server {
    child: Child,
    upstream: Upstream,
    _directory: TestDirectory,
}

/// Removes every AWS setting from a command's environment, turns off the instance metadata service, and makes a closed
/// loopback port the endpoint. Variables that the test sets afterwards take effect.
pub fn isolate(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AWS_")) {
        command.env_remove(name);
    }
    let closed = format!("http://127.0.0.1:{}", free_ports(1));
    command.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    command.env("AWS_EC2_METADATA_DISABLED", "true").env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &closed);
    command.env("AWS_ENDPOINT_URL", closed)
}

/// Whether a tool is installed. If not, prints `SKIP` with the reason.
pub fn has_tool(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|folder| folder.join(name).is_file());
    if !is_found {
        println!("SKIP: {name} is not on PATH");
    }
    is_found
}

impl S3Server {
    /// Starts the server and creates [`BUCKET`]. Prints `SKIP` and returns `None` if `minio` or `curl` is missing.
    ///
    /// # Panics
    /// If the server does not start.
    pub fn start() -> Option<Self> {
        if !has_tool("minio") || !has_tool("curl") {
            return None;
        }
        let (directory, port) = (TestDirectory::new("s3"), free_ports(1));
        let mut command = server_command("minio", &directory);
        command.args([
            "server",
            "--quiet",
            "--address",
            &format!("127.0.0.1:{port}"),
            "--certs-dir",
            "certs",
            "data",
        ]);
        command.envs([("MINIO_ROOT_USER", ACCESS_KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET_ACCESS_KEY)]);
        command.env("MINIO_KMS_SECRET_KEY", format!("{KMS_KEY_ID}:{}=", "A".repeat(43)));
        // No update check, no telemetry, no web console, and small buffers.
        command.envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|name| (name, "off")));
        command.env("MINIO_CI_CD", "1");
        Some(Self::launch(command, port, directory))
    }

    /// Like [`Self::start`], for SeaweedFS, which has no KMS key. Its master, volume server, filer and S3 gateway run
    /// in one process.
    pub fn start_seaweedfs() -> Option<Self> {
        if !has_tool("weed") || !has_tool("curl") {
            return None;
        }
        let (directory, port) = (TestDirectory::new("seaweedfs"), free_ports(8));
        let mut command = server_command("weed", &directory);
        command.args(["-logtostderr", "server", "-dir=.", "-s3", "-s3.port.iceberg=0"]);
        command.args(["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1"]);
        command.args(["-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=64"]);
        command.args(["-volume.max=64", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        for (port, part) in (port..).zip(["s3", "master", "volume", "filer"]) {
            command.arg(format!("-{part}.port={port}")).arg(format!("-{part}.port.grpc={}", port + 4));
        }
        command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY)]);
        Some(Self::launch(command, port, directory))
    }

    fn launch(mut command: Command, port: u16, directory: TestDirectory) -> Self {
        let log_path = directory.path().join("server.log");
        let log = File::create(&log_path).expect("the test's directory is writable");
        command.stderr(log.try_clone().expect("a file can be shared")).stdout(log);
        let upstream = Upstream { port, has_base64_tokens: command.get_program() == "minio" };
        let server = Self { child: command.spawn().expect("it starts"), upstream, _directory: directory };
        let created = wait_until("the bucket is created", START_MAX, || {
            std::net::TcpStream::connect(("127.0.0.1", port)).ok()?;
            server.request("PUT", "", b"")
        });
        created
            .unwrap_or_else(|error| panic!("{error}: {}", fs::read_to_string(&log_path).unwrap_or_default()));
        server
    }

    /// The server's URL.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.upstream.port)
    }

    /// Gives a command this server and its credentials, and no other AWS setting.
    pub fn configure<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        let credentials =
            [("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY)];
        isolate(command).env("AWS_ENDPOINT_URL", self.endpoint()).envs(credentials)
    }

    /// Starts a proxy in front of the server.
    pub fn proxy(&self) -> Proxy {
        Proxy::start(self.upstream, None)
    }

    /// Starts a proxy that serves HTTPS, and writes the certificate of its CA to `ca_file`.
    pub fn tls_proxy(&self, ca_file: &Path) -> Proxy {
        Proxy::start(self.upstream, Some(ca_file))
    }

    /// Turns on versioning and Object Lock, so that every new version is retained for a day.
    pub fn lock_objects(&self) {
        let namespace = r#"xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#;
        let versioning = format!(
            "<VersioningConfiguration {namespace}><Status>Enabled</Status></VersioningConfiguration>"
        );
        self.request("PUT", "?versioning=", versioning.as_bytes()).expect("the server has versioning");
        let lock = format!(
            "<ObjectLockConfiguration {namespace}><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
             <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
             </ObjectLockConfiguration>"
        );
        self.request("PUT", "?object-lock=", lock.as_bytes()).expect("the server has Object Lock");
    }

    /// Writes an object. Like all keys here, `key` must need no percent-encoding.
    pub fn put(&self, key: &str, contents: &[u8]) {
        self.request("PUT", &format!("/{key}"), contents).expect("the server stores the object");
    }

    /// Reads an object.
    pub fn get(&self, key: &str) -> Vec<u8> {
        self.request("GET", &format!("/{key}"), b"").expect("the object exists")
    }

    /// Deletes an object.
    pub fn delete(&self, key: &str) {
        self.request("DELETE", &format!("/{key}"), b"").expect("the server deletes the object");
    }

    /// The keys of the objects below `prefix`, which has no final slash, in order.
    pub fn keys(&self, prefix: &str) -> Vec<String> {
        let (prefix, mut keys) = (format!("{prefix}/").replace('/', "%2F"), Vec::<String>::new());
        loop {
            let after = keys.last().map_or(prefix.clone(), |last| last.replace('/', "%2F"));
            let page = self.request("GET", &format!("?list-type=2&prefix={prefix}&start-after={after}"), b"");
            let page = String::from_utf8(page.expect("the server lists the bucket")).expect("XML is text");
            keys.extend(
                page.split("<Key>").skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned())),
            );
            if !page.contains("<IsTruncated>true") {
                return keys;
            }
        }
    }

    /// Whether a multipart upload has been started and not ended.
    pub fn has_open_uploads(&self) -> bool {
        let listing = self.request("GET", "?uploads=", b"").expect("the server lists the uploads");
        String::from_utf8_lossy(&listing).contains("<Upload>")
    }

    /// Copies a directory's files to `prefix`, as `aws s3 sync` does.
    pub fn upload(&self, folder: &Path, prefix: &str) {
        for entry in fs::read_dir(folder).expect("the directory exists") {
            let entry = entry.expect("it can be listed");
            let (path, key) = (entry.path(), format!("{prefix}/{}", entry.file_name().display()));
            match path.is_dir() {
                true => self.upload(&path, &key),
                false => self.put(&key, &fs::read(path).expect("the file is readable")),
            }
        }
    }

    /// Copies the objects below `prefix` to a directory.
    pub fn download(&self, prefix: &str, folder: &Path) {
        for key in self.keys(prefix) {
            let path = folder.join(&key[prefix.len() + 1..]);
            fs::create_dir_all(path.parent().expect("it is in the folder")).expect("the folder is writable");
            fs::write(path, self.get(&key)).expect("the folder is writable");
        }
    }

    /// Sends a signed request for what follows the bucket in a URL. Returns the body of a successful response.
    fn request(&self, method: &str, target: &str, body: &[u8]) -> Option<Vec<u8>> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--fail", "--noproxy", "*", "--request", method]);
        curl.args([
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--header",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        ]);
        curl.args(["--user", &format!("{ACCESS_KEY_ID}:{SECRET_ACCESS_KEY}")]);
        if method == "PUT" {
            curl.args(["--header", "content-type: application/octet-stream", "--data-binary", "@-"]);
        }
        let response = run(curl.arg(format!("{}/{BUCKET}{target}", self.endpoint())), body);
        (response.code == Some(0)).then_some(response.stdout)
    }
}

/// A command that inherits no settings.
fn server_command(program: &str, directory: &TestDirectory) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("HOME", directory.path()).env("AWS_EC2_METADATA_DISABLED", "true");
    command.current_dir(directory.path()).stdin(Stdio::null());
    command
}

impl Drop for S3Server {
    fn drop(&mut self) {
        end(&mut self.child);
    }
}
