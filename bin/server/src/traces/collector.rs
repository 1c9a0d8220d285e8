//! The HTTP client of an OpenTelemetry collector. Only the exporter thread sends requests.

use std::error::Error;
use std::time::Duration;

use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Client, Url};
use tokio::runtime::Runtime;

use super::otlp;

/// The time limit of one export request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// No more of a response is read than this.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Where spans are sent.
pub(super) struct Collector {
    client: Client,
    url: Url,
}

/// Why the collector has not accepted a request.
pub(super) struct ExportError {
    pub(super) cause: String,
    /// Whether OTLP allows a retry.
    pub(super) is_transient: bool,
}

impl Collector {
    /// Prepares a client, without connecting.
    pub(super) fn new(endpoint: &str, headers: &[(String, String)]) -> Result<Self, String> {
        let url = Url::parse(endpoint).map_err(|error| error.to_string())?;
        let mut all = HeaderMap::new();
        for (name, value) in headers {
            let name = HeaderName::try_from(name).map_err(|error| error.to_string())?;
            all.append(name, HeaderValue::try_from(value).map_err(|error| error.to_string())?);
        }
        all.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        // This fails only if the provider is already installed.
        let _ = krita_net::tls::crypto_provider().install_default();
        let builder = Client::builder()
            .user_agent(concat!("kritad/", env!("CARGO_PKG_VERSION")))
            .default_headers(all)
            // The headers hold credentials, so they go only to the configured host.
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .http1_only()
            .timeout(TIMEOUT);
        // Plain HTTP must work on a machine without CA certificates.
        let builder = if url.scheme() == "http" { builder.tls_certs_only([]) } else { builder };
        let client = builder.build().map_err(|error| {
            format!("{}; install CA certificates, or set SSL_CERT_FILE", root_cause(&error))
        })?;
        Ok(Self { client, url })
    }

    /// Sends an encoded export request. Returns the number of spans that the collector has rejected.
    pub(super) fn export(&self, runtime: &Runtime, request: Vec<u8>) -> Result<u64, ExportError> {
        runtime.block_on(async {
            let sent = self.client.post(self.url.clone()).body(request).send().await;
            let mut response =
                sent.map_err(|error| ExportError { cause: root_cause(&error), is_transient: true })?;
            let (status, mut body) = (response.status(), Vec::new());
            if !status.is_success() {
                let is_transient = matches!(status.as_u16(), 429 | 502..=504);
                return Err(ExportError { cause: format!("HTTP status {status}"), is_transient });
            }
            while body.len() < RESPONSE_BYTES_MAX
                && let Ok(Some(chunk)) = response.chunk().await
            {
                body.extend_from_slice(&chunk);
            }
            Ok(otlp::rejected_spans(&body))
        })
    }
}

/// The message of the innermost error.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}
