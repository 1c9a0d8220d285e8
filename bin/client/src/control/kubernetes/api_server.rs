//! Reads and writes secrets through the Kubernetes API, from inside a pod and as its service account.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, RequestBuilder, StatusCode};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::Secrets;

/// Where the kubelet mounts the credentials of a pod's service account.
const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const TIMEOUT: Duration = Duration::from_secs(30);

/// The secrets of this pod's namespace.
pub(super) struct Api {
    client: Client,
    runtime: Runtime,
    url: String,
    token: String,
}

impl Api {
    /// Prepares a client, without connecting.
    pub(super) fn of_pod() -> Result<Self, String> {
        let variable =
            |name| std::env::var(name).map_err(|_| format!("{name} must be set: run this command in a pod"));
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let url = format!("https://{host}:{port}/api/v1/namespaces/{}/secrets", account_file("namespace")?);
        // This fails only if the provider is already installed.
        let _ = krita_net::tls::crypto_provider().install_default();
        let builder =
            Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).timeout(TIMEOUT);
        let client = Certificate::from_pem_bundle(account_file("ca.crt")?.as_bytes())
            .and_then(|authorities| builder.tls_certs_only(authorities).build())
            .map_err(|error| format!("cannot use the CA of the Kubernetes API: {}", root_cause(&error)))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start an HTTP client: {error}"))?;
        Ok(Self { client, runtime, url, token: account_file("token")? })
    }

    fn send(&self, request: RequestBuilder) -> Result<(StatusCode, Value), String> {
        let response = self.runtime.block_on(async {
            let response = request.bearer_auth(&self.token).send().await?;
            reqwest::Result::Ok((response.status(), response.bytes().await?))
        });
        let (status, body) = response.map_err(|error| {
            format!("cannot reach the Kubernetes API: {}; check the network policies", root_cause(&error))
        })?;
        let body = serde_json::from_slice(&body)
            .map_err(|error| format!("cannot parse a response of the Kubernetes API ({status}): {error}"))?;
        Ok((status, body))
    }
}

impl Secrets for Api {
    fn get(&self, name: &str) -> Result<Option<Value>, String> {
        match self.send(self.client.get(format!("{}/{name}", self.url)))? {
            (StatusCode::OK, secret) => Ok(Some(secret)),
            (StatusCode::NOT_FOUND, status) if status["reason"] == "NotFound" => Ok(None),
            (status, body) => Err(refusal("read", name, status, &body)),
        }
    }

    fn save(&mut self, name: &str, secret: &Value) -> Result<(), String> {
        let request = match secret["metadata"].get("resourceVersion") {
            None => self.client.post(&self.url),
            Some(_) => self.client.put(format!("{}/{name}", self.url)),
        };
        let (status, body) =
            self.send(request.header(CONTENT_TYPE, "application/json").body(secret.to_string()))?;
        if status.is_success() { Ok(()) } else { Err(refusal("write", name, status, &body)) }
    }
}

#[allow(clippy::disallowed_methods, reason = "a command reads its own credentials")]
fn account_file(name: &str) -> Result<String, String> {
    let path = Path::new(ACCOUNT_DIRECTORY).join(name);
    let text =
        std::fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(text.trim().to_owned())
}

fn refusal(action: &str, name: &str, status: StatusCode, body: &Value) -> String {
    format!("cannot {action} the secret {name} ({status}): {}", body["message"].as_str().unwrap_or_default())
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}
