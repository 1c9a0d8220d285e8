//! The back end for Amazon S3 and compatible servers: a blocking interface to `object_store`, which signs the requests.
//!
//! | module | purpose |
//! |---|---|
//! | [`settings`] | reads the AWS variables and the shared `config` and `credentials` files |
//! | [`credentials`] | finds and refreshes the credentials |
//! | [`http`] | timeouts, retries and typed errors for every request |

mod credentials;
mod http;
mod settings;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    ClientOptions, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutPayload, UpdateVersion,
};
use reqwest::header::{HeaderMap, HeaderValue};
use tokio::runtime::Runtime;

use super::{Entry, Error, ErrorKind};
use credentials::Credentials;
use http::{Fault, Http, Rejection, no_retries};
use settings::Settings;

/// What a conditional write expects of the object.
pub(super) enum Precondition {
    Absent,
    /// It is still as [`Bucket::read`] returned it.
    Unchanged(UpdateVersion),
}

/// A connection to a bucket. Keys are complete object names.
pub(super) struct Bucket {
    store: Arc<dyn ObjectStore>,
    /// The same store, with a checksum header on each upload. Object Lock requires it, but some servers reject it.
    checksummed: Arc<dyn ObjectStore>,
    /// True for Amazon S3, and once an upload has succeeded only with that header.
    needs_checksums: AtomicBool,
    /// True once a conditional write has succeeded only without the quotes of its ETag (Ceph tracker 64439).
    needs_bare_etags: AtomicBool,
    session: Session,
    /// True once the server has accepted a write only without its condition, or although that did not hold.
    lacks_conditions: AtomicBool,
}

/// Runs requests with current credentials, and explains their errors.
struct Session {
    bucket: String,
    /// The server's host, for messages.
    server: String,
    /// `None` only in unit tests.
    credentials: Option<Arc<Credentials>>,
    runtime: Runtime,
}

impl Bucket {
    /// Finds the credentials, and checks that they may list `prefix`.
    pub(super) fn connect(name: &str, prefix: &str) -> Result<Self, Error> {
        let mut session = Session::new(name)?;
        let url = session.url_of(prefix);
        let invalid = |reason| Error::new(ErrorKind::Invalid, format!("cannot open {url}: {reason}"));
        let settings = Settings::of_process().map_err(invalid)?;
        let mut region = settings.region().map_err(invalid)?;
        let credentials = Arc::new(Credentials::new(settings.clone()));
        session.credentials = Some(credentials.clone());
        let listed = if prefix.is_empty() { None } else { Some(format!("{prefix}/")) };
        let mut may_move = true;
        loop {
            let builder;
            (builder, session.server) =
                builder_of(name, &region, &settings, credentials.clone()).map_err(invalid)?;
            let build =
                |builder: AmazonS3Builder| builder.build().map_err(|error| invalid(error.to_string()));
            let store = build(builder.clone())?;
            let first_page = PaginatedListOptions { max_keys: Some(1), ..Default::default() };
            let probe = || store.list_paginated(listed.as_deref(), first_page.clone());
            let Err(error) = session.send("open", prefix, probe)? else {
                let checksummed = build(with_checksums(builder))?;
                let (_, is_amazon) = settings.endpoint("s3", &region).map_err(invalid)?;
                let bucket = Self::new(Arc::new(store), Arc::new(checksummed), session);
                return Ok(Self { needs_checksums: is_amazon.into(), ..bucket });
            };
            // Like the AWS tools, follow the server to the bucket's region.
            match Rejection::in_error(&error).and_then(|rejection| rejection.region.clone()) {
                Some(other) if other != region && may_move => (region, may_move) = (other, false),
                Some(_) | None => return Err(session.explain("open", prefix, &error)),
            }
        }
    }

    #[cfg(test)]
    pub(super) fn in_memory() -> Self {
        let store = Arc::new(object_store::memory::InMemory::new());
        Self::new(store.clone(), store, Session::new("test").unwrap())
    }

    fn new(store: Arc<dyn ObjectStore>, checksummed: Arc<dyn ObjectStore>, session: Session) -> Self {
        let (needs_checksums, needs_bare_etags, lacks_conditions) = Default::default();
        Self { store, checksummed, needs_checksums, needs_bare_etags, session, lacks_conditions }
    }

    pub(super) fn url_of(&self, key: &str) -> String {
        self.session.url_of(key)
    }

    pub(super) fn list(&self, prefix: &str) -> Result<Vec<Entry>, Error> {
        let path = self.path_of(prefix)?;
        let found = self.session.run("list", prefix, || self.store.list_with_delimiter(Some(&path)))?;
        let files = found.objects.into_iter().map(|object| (object.location, Some(object.size)));
        let all = files.chain(found.common_prefixes.into_iter().map(|folder| (folder, None)));
        // Web consoles create an empty object with the name of a folder.
        let inside = all.filter(|(location, _)| *location != path);
        Ok(inside.filter_map(|(at, bytes)| Some(Entry { name: at.filename()?.to_owned(), bytes })).collect())
    }

    /// Lists the files whose names follow `name`. A server that ignores `start-after` also returns the others.
    pub(super) fn files_after(&self, prefix: &str, name: &str) -> Result<Vec<Entry>, Error> {
        let path = self.path_of(prefix)?;
        let offset = self.path_of(&super::join(prefix, name))?;
        let list = || self.store.list_with_offset(Some(&path), &offset).try_collect::<Vec<_>>();
        let objects = self.session.run("list", prefix, list)?;
        let inside = objects.iter().filter(|it| it.location.parts().count() == path.parts().count() + 1);
        Ok(inside
            .filter_map(|it| Some(Entry { name: it.location.filename()?.to_owned(), bytes: Some(it.size) }))
            .collect())
    }

    /// Returns the object, and its revision for [`Precondition::Unchanged`].
    pub(super) fn read(&self, key: &str) -> Result<(Bytes, UpdateVersion), Error> {
        let path = self.path_of(key)?;
        self.session.run("read", key, || async {
            let object = self.store.get(&path).await?;
            let revision = UpdateVersion { e_tag: object.meta.e_tag.clone(), version: None };
            Ok((object.bytes().await?, revision))
        })
    }

    /// Returns as much of the range as exists, and the object's length.
    pub(super) fn read_range(&self, key: &str, range: Range<u64>) -> Result<(Bytes, u64), Error> {
        let path = self.path_of(key)?;
        self.session.run("read", key, || async {
            let options = GetOptions { range: Some(range.clone().into()), ..GetOptions::default() };
            let object = self.store.get_opts(&path, options).await?;
            let length = object.meta.size;
            Ok((object.bytes().await?, length))
        })
    }

    pub(super) fn put(&self, key: &str, payload: PutPayload) -> Result<(), Error> {
        self.upload(key, &payload, &PutMode::Overwrite)?
            .map_err(|error| self.session.explain("write", key, &error))
    }

    /// Writes the object if the precondition holds. Returns whether the object has these contents afterwards.
    pub(super) fn put_if(&self, key: &str, bytes: Bytes, precondition: Precondition) -> Result<bool, Error> {
        let mut is_bare = self.needs_bare_etags.load(Ordering::Relaxed);
        while !self.lacks_conditions.load(Ordering::Relaxed) {
            let mode = match &precondition {
                Precondition::Absent => PutMode::Create,
                Precondition::Unchanged(revision) if is_bare => {
                    let e_tag = revision.e_tag.as_ref().map(|tag| tag.trim_matches('"').to_owned());
                    PutMode::Update(UpdateVersion { e_tag, version: None })
                }
                Precondition::Unchanged(revision) => PutMode::Update(revision.clone()),
            };
            let Err(error) = self.upload(key, &bytes.clone().into(), &mode)? else {
                self.needs_bare_etags.fetch_or(is_bare, Ordering::Relaxed);
                return Ok(true);
            };
            if Rejection::in_error(&error).is_some_and(Rejection::is_unsupported) {
                break;
            }
            if !is_conflict(&error) {
                return Err(self.session.explain("write", key, &error));
            }
            // If the response to an earlier attempt was lost, the write conflicts with itself.
            let Some((found, revision)) = Error::unless_missing(self.read(key))? else { return Ok(false) };
            let holds = matches!(&precondition, Precondition::Unchanged(expected) if *expected == revision);
            if found == bytes || !holds {
                return Ok(found == bytes);
            }
            // No other writer has interfered, so the server has misread the ETag. The one retry is still conditional.
            if std::mem::replace(&mut is_bare, true) {
                return Err(self.session.explain("write", key, &error));
            }
        }
        // Without conditional writes, the best that remains is to check first.
        match (Error::unless_missing(self.read(key))?, precondition) {
            (None, Precondition::Absent) => {}
            (Some((_, revision)), Precondition::Unchanged(expected)) if revision == expected => {}
            (found, _) => return Ok(found.is_some_and(|(found, _)| found == bytes)),
        }
        self.put(key, bytes.into())?;
        // Only this success shows that the server has rejected the condition, and not another header.
        self.lacks_conditions.store(true, Ordering::Relaxed);
        Ok(true)
    }

    /// Whether the server enforces both kinds of [`Precondition`]. Finds out by writes that must fail. The object must
    /// exist, and the caller must own it, because it has these contents if a write succeeds.
    pub(super) fn probe_conditions(&self, key: &str, contents: &Bytes) -> Result<bool, Error> {
        let other_revision = UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: None };
        for mode in [PutMode::Create, PutMode::Update(other_revision)] {
            if self.lacks_conditions.load(Ordering::Relaxed) {
                break;
            }
            match self.upload(key, &contents.clone().into(), &mode)? {
                Err(error) if is_conflict(&error) => {}
                Err(error) if !Rejection::in_error(&error).is_some_and(Rejection::is_unsupported) => {
                    return Err(self.session.explain("write", key, &error));
                }
                Ok(()) | Err(_) => self.lacks_conditions.store(true, Ordering::Relaxed),
            }
        }
        Ok(!self.lacks_conditions.load(Ordering::Relaxed))
    }

    pub(super) fn remove(&self, key: &str) -> Result<(), Error> {
        let path = self.path_of(key)?;
        self.session.run("remove", key, || self.store.delete(&path))
    }

    /// Uploads an object, with a checksum if the server needs one. Leaves the request's own error to the caller.
    fn upload(
        &self,
        key: &str,
        payload: &PutPayload,
        mode: &PutMode,
    ) -> Result<object_store::Result<()>, Error> {
        let path = self.path_of(key)?;
        let send = |store: &Arc<dyn ObjectStore>| {
            let put = || store.put_opts(&path, payload.clone(), mode.clone().into());
            self.session.send("write", key, put).map(|result| result.map(drop))
        };
        if self.needs_checksums.load(Ordering::Relaxed) {
            return send(&self.checksummed);
        }
        let may_concern_checksum = |result: &object_store::Result<()>| {
            result.as_ref().err().and_then(Rejection::in_error).is_some_and(Rejection::may_concern_checksum)
        };
        let plain = send(&self.store)?;
        if !may_concern_checksum(&plain) {
            return Ok(plain);
        }
        let checksummed = send(&self.checksummed)?;
        self.needs_checksums.fetch_or(checksummed.is_ok(), Ordering::Relaxed);
        Ok(if may_concern_checksum(&checksummed) { plain } else { checksummed })
    }

    fn path_of(&self, key: &str) -> Result<Path, Error> {
        let invalid = |_| Error::new(ErrorKind::Invalid, format!("{:?} is no valid name", self.url_of(key)));
        Path::parse(key).map_err(invalid)
    }
}

/// Whether a write has failed because its condition did not hold.
fn is_conflict(error: &object_store::Error) -> bool {
    use object_store::Error::{AlreadyExists, Precondition};
    Rejection::in_error(error).is_some_and(Rejection::is_conflict)
        || matches!(error, AlreadyExists { .. } | Precondition { .. })
}

/// Configures the client of a bucket. Also returns the server's host.
fn builder_of(
    bucket: &str,
    region: &str,
    settings: &Settings,
    credentials: Arc<Credentials>,
) -> Result<(AmazonS3Builder, String), String> {
    let (mut endpoint, is_amazon) = settings.endpoint("s3", region)?;
    let server = endpoint.authority().to_owned();
    let is_virtual_hosted = match settings.of_profile("s3.addressing_style") {
        Some("virtual") => true,
        Some("path") => false,
        // Amazon's certificates cover only one more label.
        Some(_) | None => is_amazon && !bucket.contains(['.', '_']),
    };
    let http = Http::for_bucket(&endpoint, settings)?;
    if is_virtual_hosted {
        let host = format!("{bucket}.{}", endpoint.host_str().unwrap_or_default());
        endpoint.set_host(Some(&host)).map_err(|error| format!("{host} is no valid host: {error}"))?;
    }
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(region)
        .with_endpoint(endpoint.as_str().trim_end_matches('/'))
        .with_virtual_hosted_style_request(is_virtual_hosted)
        .with_credentials(credentials)
        .with_http_connector(http)
        .with_retry(no_retries())
        // Not every compatible server has bulk deletes.
        .with_disable_bulk_delete(true);
    for (name, value) in settings.server_side_encryption()? {
        builder = builder.with_config(name.parse().expect("object_store has this setting"), value);
    }
    Ok((builder, server))
}

/// Configures a client for uploads only. For Object Lock, Amazon documents the header that names the algorithm as
/// required, and `object_store` sends only the one with the checksum.
fn with_checksums(builder: AmazonS3Builder) -> AmazonS3Builder {
    let mut headers = HeaderMap::new();
    headers.insert("x-amz-sdk-checksum-algorithm", HeaderValue::from_static("SHA256"));
    let options = ClientOptions::new().with_default_headers(headers);
    builder.with_checksum_algorithm(Checksum::SHA256).with_client_options(options)
}

impl Session {
    fn new(bucket: &str) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime
            .map_err(|error| Error::new(ErrorKind::Invalid, format!("cannot start threads: {error}")))?;
        Ok(Self { bucket: bucket.to_owned(), server: String::new(), credentials: None, runtime })
    }

    fn url_of(&self, key: &str) -> String {
        format!("s3://{}/{key}", self.bucket).trim_end_matches('/').to_owned()
    }

    /// Runs a request. `action` and `key` complete "cannot ...".
    fn run<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &str,
        key: &str,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        self.send(action, key, request)?.map_err(|error| self.explain(action, key, &error))
    }

    /// Like [`Session::run`], but leaves the request's own error to the caller.
    fn send<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &str,
        key: &str,
        request: impl Fn() -> F,
    ) -> Result<object_store::Result<T>, Error> {
        let attempt = || {
            let refreshed = self.credentials.as_ref().map_or(Ok(()), |it| it.refresh(&self.runtime));
            refreshed.map_err(|reason| {
                Error::new(ErrorKind::Denied, format!("cannot {action} {}: {reason}", self.url_of(key)))
            })?;
            Ok(self.runtime.block_on(request()))
        };
        match (attempt()?, &self.credentials) {
            // The source of the credentials may have newer ones by now.
            (Err(error), Some(credentials))
                if Rejection::in_error(&error).is_some_and(Rejection::is_expiry) =>
            {
                credentials.invalidate();
                attempt()
            }
            (result, _) => Ok(result),
        }
    }

    fn explain(&self, action: &str, key: &str, error: &object_store::Error) -> Error {
        let (kind, reason) = match (Fault::in_error(error), error) {
            (Some(Fault::Rejected(rejection)), _) => self.explain_rejection(rejection),
            (Some(fault @ Fault::Foreign(_)), _) => {
                let advice = "check the endpoint, and any proxy in front of the server";
                (
                    ErrorKind::Unavailable,
                    format!("{} does not respond as S3 does ({fault}); {advice}", self.server),
                )
            }
            (Some(fault @ Fault::NoResponse { .. }), _) => {
                let advice = "check the endpoint and the network";
                (ErrorKind::Unavailable, format!("no response from {}: {fault}; {advice}", self.server))
            }
            (None, object_store::Error::NotFound { .. }) => {
                (ErrorKind::NotFound, "it does not exist".to_owned())
            }
            (None, error) => {
                (ErrorKind::Invalid, format!("unexpected response from {}: {error}", self.server))
            }
        };
        Error::new(kind, format!("cannot {action} {}: {reason}", self.url_of(key)))
    }

    fn explain_rejection(&self, rejection: &Rejection) -> (ErrorKind, String) {
        let origin = self.credentials.as_ref().map(|credentials| credentials.origin()).unwrap_or_default();
        let (bucket, server) = (&self.bucket, &self.server);
        let (kind, reason, advice) = match (rejection.status, rejection.code.as_str()) {
            (_, "NoSuchBucket") => (
                ErrorKind::Invalid,
                format!("{server} has no bucket {bucket}"),
                "create it, or correct its name",
            ),
            _ if rejection.is_missing_object() => {
                return (ErrorKind::NotFound, "it does not exist".to_owned());
            }
            (416, _) => return (ErrorKind::Corrupt, "it is truncated".to_owned()),
            _ if rejection.is_expiry() => {
                (ErrorKind::Denied, format!("the credentials from {origin} have expired"), "renew them")
            }
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "InvalidTokenId") => {
                let advice = "check the access key, the secret and the session token";
                (ErrorKind::Denied, format!("{server} rejects the credentials from {origin}"), advice)
            }
            (_, "RequestTimeTooSkewed") => (
                ErrorKind::Invalid,
                format!("this machine's clock differs from that of {server}"),
                "correct it",
            ),
            (_, "InvalidObjectState") => {
                (ErrorKind::Invalid, "it is in an archival storage class".to_owned(), "retrieve it first")
            }
            (400, _) if rejection.is_from_kms() => {
                (ErrorKind::Invalid, format!("{server} cannot use the KMS key"), "check AWS_SSE_KMS_KEY_ID")
            }
            _ if rejection.is_full() => {
                (ErrorKind::Unavailable, "the storage is full".to_owned(), "free space, or raise the quota")
            }
            (401 | 403, _) => {
                let advice = "they need s3:ListBucket and s3:GetObject, and to write also s3:PutObject and \
                              s3:DeleteObject; if the bucket requires server-side encryption, set \
                              AWS_SERVER_SIDE_ENCRYPTION or AWS_SSE_KMS_KEY_ID; a KMS key needs kms:Decrypt, and to \
                              write also kms:GenerateDataKey";
                (ErrorKind::Denied, format!("access is denied to the credentials from {origin}"), advice)
            }
            (501, _) => (
                ErrorKind::Invalid,
                format!("{server} rejects the request"),
                "check the endpoint, and that it supports AWS_SERVER_SIDE_ENCRYPTION or AWS_SSE_KMS_KEY_ID if set",
            ),
            (429, _) | (_, "SlowDown" | "SlowDownRead" | "SlowDownWrite") => {
                (ErrorKind::Unavailable, format!("{server} keeps throttling requests"), "try again later")
            }
            _ if rejection.is_transient() => {
                (ErrorKind::Unavailable, format!("{server} keeps failing"), "try again later")
            }
            _ => (
                ErrorKind::Invalid,
                format!("{server} rejects the request"),
                "check the endpoint and the region",
            ),
        };
        (kind, format!("{reason} ({rejection}); {advice}"))
    }
}
