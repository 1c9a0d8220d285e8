//! Verifies JWTs with the keys of the issuers in `jwt_issuers`.
//!
//! Each issuer has a thread that keeps its keys current (`loader`), so neither a core nor another issuer waits for a
//! provider. Cores only read the keys (`keys`). Keys and URLs in a JWT's header are ignored.

mod claims;
mod keys;
mod loader;

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use krita_node::config::JwtIssuer;
use krita_node::jwt::{JwtCounts, JwtError, JwtVerifier, SignedJwt, time_ms};
use serde_json::Value;

use self::keys::KeySet;
pub(crate) use self::loader::{FILE_PREFIX, save_keys_in};
use crate::Failure;

static ISSUERS: Mutex<Vec<Arc<Issuer>>> = Mutex::new(Vec::new());
static GENERATION: AtomicU64 = AtomicU64::new(0);
static VERIFICATIONS: AtomicU64 = AtomicU64::new(0);
static REJECTIONS: AtomicU64 = AtomicU64::new(0);

/// The verifier of this process.
#[derive(Debug)]
pub(crate) struct Verifier;

/// A configured issuer. Dropping it ends its thread.
struct Issuer {
    settings: JwtIssuer,
    state: Mutex<State>,
    /// Asks the thread to load the keys ahead of time.
    refresh: SyncSender<()>,
}

#[derive(Clone, Default)]
struct State {
    /// The last keys that were loaded.
    keys: Arc<KeySet>,
    /// When that load began and ended. `None` if the keys date from before this issuer was configured.
    load: Option<Range<Instant>>,
    is_failing: bool,
}

impl Issuer {
    /// Switches to the keys of a load that has just ended.
    fn install(&self, keys: KeySet, began: Instant) {
        let mut state = lock(&self.state);
        state.load = Some(began..Instant::now());
        if !state.keys.has_same_keys(&keys) {
            state.keys = Arc::new(keys);
            GENERATION.fetch_add(1, Ordering::Release);
        }
    }
}

/// Starts loading the keys of new and changed issuers. Calling the returned function switches to these issuers.
///
/// # Errors
/// A thread cannot be started. An unreachable provider is not an error.
pub(crate) fn prepare(settings: &[JwtIssuer], directory: &Path) -> Result<impl FnOnce() + use<>, Failure> {
    keys::install_provider();
    let running = lock(&ISSUERS).clone();
    let issuers = settings.iter().map(|wanted| match running.iter().find(|it| it.settings == *wanted) {
        Some(issuer) => Ok(issuer.clone()),
        None => loader::start(wanted, directory),
    });
    let issuers = issuers
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(|error| Failure::new(format!("cannot start a thread for jwt_issuers: {error}")))?;
    Ok(move || {
        *lock(&ISSUERS) = issuers;
        GENERATION.fetch_add(1, Ordering::Release);
    })
}

impl JwtVerifier for Verifier {
    fn verify(&self, jwt: &str, now_ms: u64) -> Result<SignedJwt, JwtError> {
        // The unverified content only selects among the keys of configured issuers, or rejects the JWT.
        let unverified = jsonwebtoken::dangerous::insecure_decode::<Value>(jwt)
            .map_err(|_| JwtError::Invalid("is malformed or unsigned"))?;
        let header = unverified.header;
        if header.crit.is_some() || !keys::is_supported(header.alg) {
            return Err(JwtError::Invalid("has an unsupported algorithm or extension"));
        }
        let issuer = find_issuer(unverified.claims["iss"].as_str().unwrap_or_default())?;
        let State { keys, load, .. } = lock(&issuer.state).clone();
        let result = keys.verify(jwt, header.kid.as_deref(), load.as_ref(), Instant::now());
        if let Err(JwtError::NoKey(_) | JwtError::KeysNotCurrent) = result {
            // A client replaces its JWT only after a denial, so an expired one must not wait for the provider.
            if time_ms(&unverified.claims["exp"]).is_some_and(|expires_ms| now_ms >= expires_ms) {
                return Err(JwtError::EXPIRED);
            }
            // The issuer may have a new key. If the channel is full, a refresh is already pending.
            let _full = issuer.refresh.try_send(());
        }
        result.map(|claims| claims::evaluate(&issuer.settings, header.typ.as_deref(), claims))
    }

    fn generation(&self) -> u64 {
        GENERATION.load(Ordering::Acquire)
    }

    fn count_rejection(&self) {
        REJECTIONS.fetch_add(1, Ordering::Relaxed);
    }

    fn counts(&self) -> JwtCounts {
        JwtCounts {
            verifications: VERIFICATIONS.load(Ordering::Relaxed),
            rejections: REJECTIONS.load(Ordering::Relaxed),
            issuers_failing: lock(&ISSUERS).iter().filter(|it| lock(&it.state).is_failing).count() as u64,
        }
    }
}

fn find_issuer(name: &str) -> Result<Arc<Issuer>, JwtError> {
    let issuers = lock(&ISSUERS);
    if let Some(issuer) = issuers.iter().find(|it| it.settings.issuer == name) {
        return Ok(issuer.clone());
    }
    let mut names = issuers.iter().map(|it| it.settings.issuer.as_str());
    Err(match names.find(|it| it.strip_suffix('/') == Some(name) || name.strip_suffix('/') == Some(it)) {
        Some(configured) => {
            JwtError::Misspelled { found: name.to_owned(), configured: configured.to_owned() }
        }
        None => JwtError::Invalid("has an issuer that is not in jwt_issuers"),
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
