//! Verifies JWTs with the keys of the issuers in `jwt_issuers`.
//!
//! Each issuer has a thread that keeps its keys current (`loader`), so neither a core nor another issuer waits for a
//! provider. Cores only read the keys (`keys`). Keys and URLs in a JWT's header are ignored.

mod keys;
mod loader;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use krita_node::base::jwt::{JwtCounts, JwtError, JwtVerifier, VerifiedJwt};
use krita_node::config::JwtIssuer;
use serde_json::Value;

use self::keys::Key;
pub(crate) use self::loader::{FILE_PREFIX, save_keys_in};
use crate::Failure;

/// A key counts as unknown only this soon after an attempt to load the keys. Otherwise a slow provider may be about to
/// deliver it, so the client must retry. It must not exceed the front end's `NEW_KEY_WAIT_MAX`, or an attempt that
/// ended before the JWT arrived would count.
const CURRENT_FOR: Duration = Duration::from_millis(1400);

static ISSUERS: Mutex<Vec<Arc<Issuer>>> = Mutex::new(Vec::new());
static VERIFICATIONS: AtomicU64 = AtomicU64::new(0);
static REJECTIONS: AtomicU64 = AtomicU64::new(0);

/// The verifier of this process.
#[derive(Debug)]
pub(crate) struct Verifier;

/// A configured issuer. Dropping it ends its thread, and the trust in its keys.
struct Issuer {
    settings: JwtIssuer,
    state: Mutex<State>,
    /// Asks the thread to load the keys ahead of time.
    refresh: SyncSender<()>,
}

struct State {
    /// The last keys that were loaded.
    keys: Option<Arc<[Key]>>,
    is_failing: bool,
    /// When the last attempt to load them ended.
    attempted_at: Option<Instant>,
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
    Ok(move || *lock(&ISSUERS) = issuers)
}

impl JwtVerifier for Verifier {
    fn verify(&self, jwt: &str) -> Result<VerifiedJwt, JwtError> {
        // The unverified content only selects among the keys of configured issuers.
        let unverified = jsonwebtoken::dangerous::insecure_decode::<Value>(jwt)
            .map_err(|_| JwtError::Invalid("is malformed or unsigned"))?;
        let header = unverified.header;
        if header.crit.is_some() || !keys::is_supported(header.alg) {
            return Err(JwtError::Invalid("has an unsupported algorithm or extension"));
        }
        let name = unverified.claims["iss"].as_str();
        let issuer = lock(&ISSUERS).iter().find(|it| Some(it.settings.issuer.as_str()) == name).cloned();
        let issuer = issuer.ok_or(JwtError::Invalid("has an issuer that is not in jwt_issuers"))?;
        let is_current = lock(&issuer.state).attempted_at.is_some_and(|at| at.elapsed() < CURRENT_FOR);
        let keys = lock(&issuer.state).keys.clone();
        let mut error = if keys.is_some() && is_current { JwtError::UnknownKey } else { JwtError::NoKeys };
        for key in keys.as_deref().unwrap_or_default().iter().filter(|key| key.has_id(header.kid.as_deref()))
        {
            VERIFICATIONS.fetch_add(1, Ordering::Relaxed);
            match key.verify(jwt, &issuer.settings) {
                Some(result) => return result,
                None => {
                    error = JwtError::Invalid("has a signature or an algorithm that does not fit its key")
                }
            }
        }
        // The issuer may have a new key. If the channel is full, a refresh is already pending.
        let _full = issuer.refresh.try_send(());
        Err(error)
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
