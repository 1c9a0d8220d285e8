//! Resolves a client's settings, including a token that comes from a Python function.

use std::path::PathBuf;
use std::sync::Arc;

use kritaclient::{Options, Profile};
use pyo3::prelude::*;

use crate::convert::failure;

/// Completes `explicit` from the environment and the profile. `token` is a string, or a function that returns one.
pub(crate) fn resolve(
    py: Python<'_>,
    mut explicit: Profile,
    profile: Option<&str>,
    token: Option<Bound<'_, PyAny>>,
    token_file: Option<PathBuf>,
) -> PyResult<Options> {
    let mut callback = None;
    explicit.token = match token {
        Some(token) if token.is_callable() => {
            callback = Some(Arc::new(token.unbind()));
            // This ends the search for a token.
            Some(String::new())
        }
        Some(token) => Some(token.extract::<String>()?),
        None => None,
    };
    let mut options = explicit.resolve(profile, token_file).map_err(|error| failure(py, &error))?;
    options.client_name = concat!("kritaclient-python ", env!("CARGO_PKG_VERSION")).to_owned();
    Ok(match callback {
        Some(callback) => options.token_callback(move || load_token(Arc::clone(&callback))),
        None => options,
    })
}

/// Calls the function on a thread of its own, because it may block, and network threads must not wait for the GIL.
async fn load_token(callback: Arc<Py<PyAny>>) -> Result<String, String> {
    let loading = tokio::task::spawn_blocking(move || {
        Python::try_attach(move |py| {
            let token = callback.bind(py).call0().and_then(|token| token.extract::<String>());
            token.map_err(|error| error.to_string())
        })
    });
    loading.await.ok().flatten().unwrap_or_else(|| Err("the interpreter is exiting".to_owned()))
}
