//! The thread that keeps one issuer's keys current. After a failure, the last keys stay in use. Fetched keys are also
//! saved in the data directory, so that a node can restart during an outage of the provider.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use krita_node::auth::TokenDigest;
use krita_node::config::{JwtIssuer, is_secure_url};
use krita_toolkit::save::{self, Secrecy};
use reqwest::{Certificate, Client};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::keys::KeySet;
use super::{Issuer, State, lock};
use crate::traces::root_cause;

/// Starts the name of a file with saved keys.
pub(crate) const FILE_PREFIX: &str = "jwt-keys-";

/// The pause after each attempt, which limits the requests that invalid JWTs can cause.
const PAUSE: Duration = Duration::from_secs(1);
/// The further wait after a success, and after a failure. A JWT with an unknown key ends it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The data directory, while this process may write to it.
static DIRECTORY: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Sets where keys are saved. When this returns, no write to the previous directory is in progress.
pub(crate) fn save_keys_in(directory: Option<PathBuf>) {
    *lock(&DIRECTORY) = directory;
}

/// Returns an issuer with the keys that are saved in `directory`, and starts its thread.
pub(super) fn start(settings: &JwtIssuer, directory: &Path) -> io::Result<Arc<Issuer>> {
    // Keys from one source must not be trusted once the configuration names another.
    let source = format!("{} {}", settings.issuer, settings.jwks_url.as_deref().unwrap_or_default());
    let file = format!("{FILE_PREFIX}{}", u64::from_be_bytes(TokenDigest::of(&source).first_bytes()));
    let path = settings.jwks_file.clone().unwrap_or_else(|| directory.join(&file));
    let saved = read(&path).unwrap_or_default();
    let keys = Arc::new(KeySet::parse(&saved).unwrap_or_default());
    let state = Mutex::new(State { keys, ..State::default() });
    let (refresh, requests) = sync_channel(1);
    let issuer = Arc::new(Issuer { settings: settings.clone(), state, refresh });
    let runtime =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(2).enable_all().build()?;
    let loader = Loader { settings: settings.clone(), issuer: Arc::downgrade(&issuer), runtime, file, saved };
    thread::Builder::new().name("krita-jwt".to_owned()).spawn(move || loader.run(&requests))?;
    Ok(issuer)
}

struct Loader {
    settings: JwtIssuer,
    issuer: Weak<Issuer>,
    runtime: Runtime,
    /// The name and the content of the file with the saved keys.
    file: String,
    saved: String,
}

impl Loader {
    fn run(mut self, requests: &Receiver<()>) {
        loop {
            let result = self.refresh();
            self.report(result.as_ref().err().map(String::as_str));
            thread::sleep(PAUSE);
            if requests.recv_timeout(result.unwrap_or(RETRY_INTERVAL)) == Err(RecvTimeoutError::Disconnected)
            {
                return;
            }
        }
    }

    /// Loads, installs and saves the keys. Returns how long to wait before the next attempt.
    fn refresh(&mut self) -> Result<Duration, String> {
        let began = Instant::now();
        let text = match &self.settings.jwks_file {
            Some(file) => read(file)?,
            None => self.runtime.block_on(fetch(&self.settings)).map_err(|error| root_cause(&*error))?,
        };
        let keys = KeySet::parse(&text)?;
        let Some(issuer) = self.issuer.upgrade() else { return Ok(Duration::ZERO) };
        // An empty set may withdraw the last key, so it is installed and saved, although it counts as a failure.
        let is_empty = keys.is_empty();
        issuer.install(keys, began);
        let wait = self.save(text)?;
        if is_empty { Err("the key set has no usable key".to_owned()) } else { Ok(wait) }
    }

    /// Saves fetched keys. Returns how long to wait before the next attempt.
    fn save(&mut self, text: String) -> Result<Duration, String> {
        if self.settings.jwks_file.is_some() {
            return Ok(Duration::ZERO);
        }
        if text != self.saved {
            let directory = lock(&DIRECTORY);
            // The node has not locked its data directory yet.
            let Some(path) = directory.as_ref().map(|it| it.join(&self.file)) else {
                return Ok(Duration::ZERO);
            };
            save::replace(&path, &text, Secrecy::Secret)
                .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
            self.saved = text;
        }
        Ok(REFRESH_INTERVAL)
    }

    /// Logs only the start and the end of an outage.
    fn report(&self, failure: Option<&str>) {
        let Some(shared) = self.issuer.upgrade() else { return };
        let was_failing = std::mem::replace(&mut lock(&shared.state).is_failing, failure.is_some());
        let issuer = self.settings.issuer.as_str();
        match (failure, was_failing) {
            (Some(cause), false) => tracing::warn!(issuer, cause, "cannot refresh the keys of a JWT issuer"),
            (None, true) => tracing::info!(issuer, "the keys of a JWT issuer are current again"),
            (Some(_), true) | (None, false) => {}
        }
    }
}

async fn fetch(settings: &JwtIssuer) -> Result<String, Box<dyn Error>> {
    if let Some(url) = &settings.jwks_url {
        return get(settings, url).await;
    }
    let url = format!("{}/.well-known/openid-configuration", settings.issuer.trim_end_matches('/'));
    let document: Value = get(settings, &url).await?.parse()?;
    if document["issuer"].as_str() != Some(settings.issuer.as_str()) {
        let (named, own) = (document["issuer"].to_string(), &settings.issuer);
        return Err(format!("the discovery document names the issuer {named:.300}, not {own:?}").into());
    }
    // A remote provider must not direct the node to plain HTTP services on its own machine.
    let is_allowed = |it: &&str| is_secure_url(it) && (it.starts_with("https:") || url.starts_with("http:"));
    let found = document["jwks_uri"].as_str().filter(is_allowed);
    get(settings, found.ok_or("the discovery document has no jwks_uri with HTTPS")?).await
}

/// Builds a client for each request, because the CA file and the token file may have been replaced.
async fn get(settings: &JwtIssuer, url: &str) -> Result<String, Box<dyn Error>> {
    // This fails only if the provider is already installed.
    let _ = krita_net::tls::crypto_provider().install_default();
    let mut builder = Client::builder()
        .user_agent(concat!("kritad/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .http1_only()
        .timeout(TIMEOUT);
    if url.starts_with("http:") {
        builder = builder.no_proxy().tls_certs_only([]);
    } else if let Some(file) = &settings.ca_file {
        builder = builder.tls_certs_only(Certificate::from_pem_bundle(read(file)?.as_bytes())?);
    }
    let mut request = builder.build()?.get(url);
    if let Some(file) = &settings.token_file {
        request = request.bearer_auth(read(file)?.trim());
    }
    let mut response = request.send().await?;
    if !response.status().is_success() {
        return Err(format!("HTTP status {}", response.status()).into());
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return Err("the response is larger than 1 MiB".into());
        }
    }
    Ok(String::from_utf8(body)?)
}

fn read(file: &Path) -> Result<String, String> {
    let bytes = fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    krita_node::config::text_of(&bytes).map_err(|reason| format!("{}:{reason}", file.display()))
}
