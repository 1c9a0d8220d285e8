//! Converts the attributes of a new token.

use bytes::Bytes;
use kritaclient::{JwtBinding, TokenOptions, TokenPermissions};
use pyo3::prelude::*;

use crate::convert::{data, duration};

/// Converts a dictionary with the keyword arguments of `create_token`.
pub(crate) fn token_options(given: &Bound<'_, PyAny>) -> PyResult<TokenOptions> {
    let prefixes = |name: &str| -> PyResult<Vec<Bytes>> {
        given.get_item(name)?.try_iter()?.map(|prefix| data(&prefix?)).collect()
    };
    let mut options = TokenOptions::from(TokenPermissions {
        roles: given.get_item("roles")?.extract::<Vec<String>>()?,
        read: prefixes("read")?,
        write: prefixes("write")?,
        admin: prefixes("admin")?,
        monitor: given.get_item("monitor")?.extract::<bool>()?,
        lifetime: duration(given.get_item("lifetime")?.extract::<Option<f64>>()?)?,
    });
    options.create = prefixes("create")?;
    options.backup = given.get_item("backup")?.extract::<bool>()?;
    if let Some(issuer) = given.get_item("issuer")?.extract::<Option<String>>()? {
        let claims = given.get_item("claims")?.extract::<Vec<(String, String)>>()?;
        let manage_tokens = given.get_item("manage_tokens")?.extract::<bool>()?;
        options.jwt = Some(JwtBinding::new(&issuer, claims).manage_tokens(manage_tokens));
    }
    Ok(options)
}
