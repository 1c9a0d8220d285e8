//! The HTTP client under `object_store`. It limits the time of each request, reads the whole response, retries, and
//! turns an error response into a typed [`Fault`].
//!
//! `object_store` could retry too, but not a listing or a conditional write whose response is cut off, and it reports
//! a server's error code only as text. Every request is safe to repeat: a repeated conditional write fails, and its
//! caller then compares the object.
//!
//! A proxy in front of the server may respond in its place, for example with 404 while it has no route. Such a response
//! says nothing about the bucket, so it is retried like a 502; see [`Operation`].

use std::error::Error;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use reqwest::header::{CONTENT_TYPE, ETAG, HeaderMap, LAST_MODIFIED};
use reqwest::{Certificate, Method, Url};
use tokio::time::{Instant, sleep, timeout};

use super::super::random;
use super::settings::Settings;

/// The attempts per request, unless `AWS_MAX_ATTEMPTS` is set. The pauses between them add up to about 20 seconds.
const ATTEMPTS_MAX: u32 = 10;
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// The attempts per request if the server has never responded, or the last request has used up its attempts. This makes
/// a wrong endpoint, and the cleanup after a failure, quick.
const FEW_ATTEMPTS_MAX: u32 = 3;

/// No attempt starts later than this after the first, because a signature is valid for only 15 minutes.
const RETRY_TIME_MAX: Duration = Duration::from_secs(180);

/// An upload may take the idle timeout plus the time that it needs at this rate.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 32 << 10;

/// The largest response is a manifest.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("{0}")]
    Rejected(Rejection),
    /// A response that S3 does not give to this request.
    #[error("{0}")]
    Foreign(Rejection),
    #[error("{reason}")]
    NoResponse { reason: String, was_connected: bool },
}

/// The kinds of requests to a bucket. There is no `HEAD`, whose 404 has no body and so proves nothing, and there are no
/// multipart uploads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    List,
    Read,
    Write,
    /// A write with `If-Match`.
    Update,
    Remove,
}

/// An error response.
#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) status: u16,
    /// The S3 error code, such as `NoSuchBucket`, or nothing.
    pub(super) code: String,
    message: String,
    /// The bucket's region, if the server names it.
    pub(super) region: Option<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Http {
    client: HttpClient,
    attempts_max: u32,
    idle_timeout: Duration,
    health: Arc<Mutex<Health>>,
    /// Whether every request is an [`Operation`].
    is_for_bucket: bool,
}

/// How the last request has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Health {
    Untried,
    Responding,
    Failing,
}

impl Http {
    /// A client for S3 or STS. It uses the proxy from the usual variables, except for a loopback address.
    pub(super) fn new(server: &Url, settings: &Settings) -> Result<Self, String> {
        let builder = builder(server, settings)?.connect_timeout(Duration::from_secs(5));
        let builder = if is_loopback(server) { builder.no_proxy() } else { builder };
        Self::build(builder, settings.attempts_max()?.unwrap_or(ATTEMPTS_MAX), Duration::from_secs(30))
    }

    /// Like [`Self::new`], but accepts only the responses of S3.
    pub(super) fn for_bucket(server: &Url, settings: &Settings) -> Result<Self, String> {
        Ok(Self { is_for_bucket: true, ..Self::new(server, settings)? })
    }

    /// A client for the credentials service of a container or an instance, which responds at once if it exists.
    pub(super) fn for_metadata(server: &Url, settings: &Settings) -> Result<Self, String> {
        let builder = builder(server, settings)?.connect_timeout(Duration::from_secs(1)).no_proxy();
        Self::build(builder, 2, Duration::from_secs(2))
    }

    fn build(
        builder: reqwest::ClientBuilder,
        attempts_max: u32,
        idle_timeout: Duration,
    ) -> Result<Self, String> {
        let client = builder.build().map_err(|error| {
            format!(
                "cannot set up TLS: {}; install CA certificates, or set AWS_CA_BUNDLE",
                root_cause(&error)
            )
        })?;
        let health = Arc::new(Mutex::new(Health::Untried));
        Ok(Self { client: HttpClient::new(client), attempts_max, idle_timeout, health, is_for_bucket: false })
    }

    /// Returns a successful response, whose body is in memory.
    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Fault> {
        let health = || self.health.lock().unwrap_or_else(PoisonError::into_inner);
        let (began, mut attempts, mut pause) = (Instant::now(), 0, PAUSE_FIRST);
        loop {
            attempts += 1;
            let fault = match self.attempt(request.clone()).await {
                Err(fault) if fault.is_transient() => fault,
                result => {
                    *health() = Health::Responding;
                    return result;
                }
            };
            let is_hopeless = match *health() {
                Health::Untried => matches!(fault, Fault::NoResponse { was_connected: false, .. }),
                Health::Responding => false,
                Health::Failing => true,
            };
            let is_exhausted = attempts >= self.attempts_max || began.elapsed() >= RETRY_TIME_MAX;
            if is_exhausted || is_hopeless && attempts >= FEW_ATTEMPTS_MAX {
                *health() = Health::Failing;
                return Err(fault);
            }
            // The jitter keeps concurrent requests from returning together.
            sleep(pause / 2 + pause * (random() % 512) as u32 / 1024).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, Fault> {
        let upload_time =
            Duration::from_secs(request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        let operation = self.is_for_bucket.then(|| Operation::of(&request));
        let cut = |reason: &str| Fault::NoResponse { reason: reason.to_owned(), was_connected: true };
        let timed_out = |_| cut("the request timed out");
        let response = timeout(self.idle_timeout + upload_time, self.client.execute(request)).await;
        let (head, body) = response.map_err(timed_out)??.into_parts();
        let (mut chunks, mut body) = (body.bytes_stream(), Vec::new());
        while let Some(chunk) = timeout(self.idle_timeout, chunks.next()).await.map_err(timed_out)? {
            body.extend_from_slice(&chunk?);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(cut("the response is too large"));
            }
        }
        let is_success = head.status.is_success();
        if is_success && operation.is_none_or(|it| it.may_succeed_with(&head.headers, &body)) {
            return Ok(HttpResponse::from_parts(head, body.into()));
        }
        let body = String::from_utf8_lossy(&body);
        let region = head.headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let region = region.or(element(&body, "Region")).filter(|region| Settings::is_region(region));
        let printable = |name| -> String {
            element(&body, name).unwrap_or_default().chars().filter(|c| !c.is_control()).take(300).collect()
        };
        let rejection = Rejection {
            status: head.status.as_u16(),
            code: printable("Code"),
            message: printable("Message"),
            region: region.map(str::to_owned),
        };
        let is_foreign = is_success || operation.is_some_and(|it| !it.may_fail_with(&rejection));
        Err(if is_foreign { Fault::Foreign(rejection) } else { Fault::Rejected(rejection) })
    }
}

impl Operation {
    fn of(request: &HttpRequest) -> Self {
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        match *request.method() {
            Method::GET if parameters.any(|it| it == "list-type=2") => Self::List,
            Method::GET => Self::Read,
            Method::DELETE => Self::Remove,
            _ if request.headers().contains_key("if-match") => Self::Update,
            _ => Self::Write,
        }
    }

    /// Whether this is S3's response to a success. `object_store` would read any other XML or HTML as an empty listing.
    fn may_succeed_with(self, headers: &HeaderMap, body: &[u8]) -> bool {
        match self {
            Self::List => {
                let text = String::from_utf8_lossy(body);
                let lacks_next_page = element(&text, "IsTruncated") == Some("true")
                    && element(&text, "NextContinuationToken").is_none_or(str::is_empty);
                text.contains("</ListBucketResult>") && !lacks_next_page
            }
            Self::Read => {
                let is_page =
                    headers.get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
                !is_page && (headers.contains_key(ETAG) || headers.contains_key(LAST_MODIFIED))
            }
            Self::Write | Self::Update => headers.contains_key(ETAG) && body.trim_ascii().is_empty(),
            Self::Remove => body.trim_ascii().is_empty(),
        }
    }

    /// Whether the error is to be believed. A 404 must name what is missing, and the request must need that to exist.
    fn may_fail_with(self, rejection: &Rejection) -> bool {
        let needs_object = match self {
            Self::Read | Self::Update | Self::Remove => true,
            Self::List | Self::Write => false,
        };
        rejection.status != 404
            || rejection.code == "NoSuchBucket"
            || needs_object && rejection.is_missing_object()
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.send(request).await.map_err(|fault| HttpError::new(HttpErrorKind::Unknown, fault))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

/// Turns off the retries of `object_store`.
pub(super) fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

fn builder(server: &Url, settings: &Settings) -> Result<reqwest::ClientBuilder, String> {
    // This fails only if the provider is already installed.
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds quickly")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = reqwest::Client::builder()
        .user_agent(concat!("kritactl/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .http1_only();
    match (server.scheme(), settings.get("AWS_CA_BUNDLE", "ca_bundle")) {
        // Plain HTTP must work on a machine without CA certificates.
        ("http", _) => Ok(builder.tls_certs_only([])),
        (_, None) => Ok(builder),
        (_, Some(path)) => {
            let unusable = |reason: String| format!("cannot use the CA bundle {path}: {reason}");
            let pem = std::fs::read(settings.path(path)).map_err(|error| unusable(error.to_string()))?;
            match Certificate::from_pem_bundle(&pem) {
                Ok(certificates) if !certificates.is_empty() => Ok(builder.tls_certs_only(certificates)),
                Ok(_) | Err(_) => Err(unusable("it must hold certificates in PEM format".to_owned())),
            }
        }
    }
}

pub(super) fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The text of the first XML element of this name. The elements that we read have no attributes.
pub(super) fn element<'x>(xml: &'x str, name: &str) -> Option<&'x str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0.trim())
}

pub(super) fn causes<'e>(
    error: &'e (dyn Error + 'static),
) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// The message of the innermost error.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

impl Fault {
    pub(super) fn in_error(error: &object_store::Error) -> Option<&Self> {
        causes(error).find_map(|cause| cause.downcast_ref())
    }

    fn is_transient(&self) -> bool {
        match self {
            Self::Rejected(rejection) => rejection.is_transient(),
            Self::Foreign(_) | Self::NoResponse { .. } => true,
        }
    }
}

impl From<HttpError> for Fault {
    fn from(error: HttpError) -> Self {
        let is_connect =
            |cause: &(dyn Error + 'static)| cause.downcast_ref().is_some_and(reqwest::Error::is_connect);
        let was_connected = !causes(&error).any(is_connect);
        Self::NoResponse { reason: root_cause(&error), was_connected }
    }
}

impl Rejection {
    pub(super) fn in_error(error: &object_store::Error) -> Option<&Self> {
        match Fault::in_error(error)? {
            Fault::Rejected(rejection) => Some(rejection),
            Fault::Foreign(_) | Fault::NoResponse { .. } => None,
        }
    }

    pub(super) fn is_transient(&self) -> bool {
        let by_code =
            ["RequestTimeout", "ConditionalRequestConflict", "OperationAborted"].contains(&&*self.code);
        (by_code || matches!(self.status, 408 | 429 | 500 | 502..=504)) && !self.is_full()
    }

    pub(super) fn is_missing_object(&self) -> bool {
        self.status == 404 && self.code == "NoSuchKey"
    }

    /// Whether the condition of a write did not hold.
    pub(super) fn is_conflict(&self) -> bool {
        matches!(self.status, 304 | 412) || self.is_missing_object()
    }

    /// Servers have no common code for a missing or unsupported checksum, so this excludes the causes that are known.
    pub(super) fn may_concern_checksum(&self) -> bool {
        let is_known = self.is_transient() || self.is_expiry() || self.is_full() || self.is_from_kms();
        self.status == 400 && !is_known && self.code != "IncompleteBody"
    }

    /// Whether the server lacks a feature of the request. Some report that as a bad request.
    pub(super) fn is_unsupported(&self) -> bool {
        let text = format!("{}:{}", self.code, self.message).to_ascii_lowercase().replace(' ', "");
        let says_so = ["notimplemented", "notsupport", "unsupported"].iter().any(|it| text.contains(it));
        self.status == 501 || matches!(self.status, 400 | 405) && says_so
    }

    pub(super) fn is_from_kms(&self) -> bool {
        self.code.to_ascii_uppercase().starts_with("KMS")
    }

    pub(super) fn is_expiry(&self) -> bool {
        ["ExpiredToken", "TokenRefreshRequired"].contains(&&*self.code)
    }

    pub(super) fn is_full(&self) -> bool {
        self.status == 507 || self.code.ends_with("QuotaExceeded")
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "HTTP {}", self.status)?;
        let mut details = [&self.code, &self.message].into_iter().filter(|detail| !detail.is_empty());
        details.try_for_each(|detail| write!(out, ": {}", detail.trim_end_matches('.')))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPERATIONS: [Operation; 5] =
        [Operation::List, Operation::Read, Operation::Write, Operation::Update, Operation::Remove];

    #[test]
    fn status_404_is_believed_only_if_it_names_what_the_request_needs() {
        let believing = |code: &str| {
            let rejection =
                Rejection { status: 404, code: code.into(), message: String::new(), region: None };
            Vec::from_iter(OPERATIONS.into_iter().filter(|it| it.may_fail_with(&rejection)))
        };
        assert_eq!(believing("NoSuchKey"), [Operation::Read, Operation::Update, Operation::Remove]);
        assert_eq!(believing("NoSuchBucket"), OPERATIONS);
        assert_eq!([believing(""), believing("NotFound"), believing("NoSuchUpload")], [[]; 3]);
    }

    #[test]
    fn web_page_or_partial_listing_is_no_success() {
        let page = HeaderMap::from_iter(
            [(ETAG, "\"1\""), (CONTENT_TYPE, "text/html")]
                .map(|(name, value)| (name, reqwest::header::HeaderValue::from_static(value))),
        );
        for operation in OPERATIONS {
            assert!(!operation.may_succeed_with(&page, b"<html></html>"), "{operation:?}");
            assert!(!operation.may_succeed_with(&HeaderMap::new(), b"OK"), "{operation:?}");
        }
        for (listing, is_whole) in [
            ("<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>", true),
            ("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>", false),
            ("<ListBucketResult><Contents>", false),
            ("<Error><Code>InternalError</Code></Error>", false),
            ("", false),
        ] {
            assert_eq!(Operation::List.may_succeed_with(&page, listing.as_bytes()), is_whole, "{listing}");
        }
    }

    #[test]
    fn missing_feature_is_recognized_by_its_status_or_its_code() {
        for (status, code, message, is_unsupported) in [
            (501, "", "", true),
            (400, "NotImplemented", "", true),
            (400, "InvalidArgument", "If-Match is not supported", true),
            (400, "IncompleteBody", "", false),
            (412, "PreconditionFailed", "", false),
        ] {
            let rejection = Rejection { status, code: code.into(), message: message.into(), region: None };
            assert_eq!(rejection.is_unsupported(), is_unsupported, "{rejection}");
        }
    }

    #[test]
    fn only_a_bad_request_without_a_known_cause_may_concern_the_checksum() {
        let concerns = |status, code: &str| {
            Rejection { status, code: code.to_owned(), message: String::new(), region: None }
                .may_concern_checksum()
        };
        for code in ["InvalidRequest", "MissingContentMD5", "InvalidArgument", ""] {
            assert!(concerns(400, code), "{code}");
            assert!([403, 404, 412, 500].iter().all(|status| !concerns(*status, code)), "{code}");
        }
        for code in [
            "RequestTimeout",
            "ExpiredToken",
            "TokenRefreshRequired",
            "XMinioAdminBucketQuotaExceeded",
            "KMS.DisabledException",
            "kms:KeyNotFound",
            "IncompleteBody",
        ] {
            assert!(!concerns(400, code), "{code}");
        }
    }
}
