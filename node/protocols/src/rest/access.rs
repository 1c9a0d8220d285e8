//! The handlers for roles and tokens, which do what `kritactl role`, `token` and `rate` do.

use bytes::Bytes;
use krita_net::http::{OutgoingBody, Response};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::bodies::access::{
    Identity, RateBody, Rates, RoleBody, Roles, RotationBody, Secret, TokenBody, Tokens,
};
use super::changes::{apply_change, not_found, parse, read, state};
use super::dry_run::send_change;
use super::error::RestError;
use super::{Call, RequestBody, RestResult, response};

/// `GET /v1/whoami`.
pub(crate) fn who_am_i(call: &Call<'_>) -> Response<OutgoingBody> {
    let principal = call.gateway.chain().principal(&call.caller);
    // The role does not depend on the time.
    let role = call.gateway.management().cluster().map(|cluster| cluster.state.protection(0).role);
    response::ok(&Identity::new(principal.as_ref(), call.gateway.node().config(), role))
}

/// `GET /v1/roles`.
pub(crate) async fn roles(call: &Call<'_>) -> RestResult {
    let state = state(call).await?;
    Ok(response::ok(&Roles::from_wire(&state)))
}

/// Fails with 404 unless all of these roles exist.
async fn find_roles(call: &Call<'_>, names: &[String]) -> Result<(), RestError> {
    let state = state(call).await?;
    let exists = |name: &&String| state.roles.iter().any(|role| role.name == **name);
    match names.iter().find(|name| !exists(name)) {
        Some(name) => Err(not_found(format!("there is no role named {name:?}"))),
        None => Ok(()),
    }
}

async fn find_token(call: &Call<'_>, name: &str) -> Result<(), RestError> {
    match state(call).await?.tokens.iter().any(|token| token.name == name) {
        true => Ok(()),
        false => Err(not_found(format!("there is no token named {name:?}"))),
    }
}

/// `POST /v1/roles/{role}`.
pub(crate) async fn create_role(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let name = call.named()?;
    let grants = parse::<RoleBody>(call, body).await?.into_wire()?;
    apply_change(call, Change::CreateRole(v1::ClusterRole { name, grants })).await
}

/// `POST /v1/roles/{role}/grant` and `/revoke`.
pub(crate) async fn change_role(
    call: &Call<'_>,
    body: &mut RequestBody,
    change: fn(v1::ClusterRole) -> Change,
) -> RestResult {
    let name = call.named()?;
    let grants = parse::<RoleBody>(call, body).await?.into_wire()?;
    find_roles(call, std::slice::from_ref(&name)).await?;
    apply_change(call, change(v1::ClusterRole { name, grants })).await
}

/// `DELETE /v1/roles/{role}`.
pub(crate) async fn delete_role(call: &Call<'_>) -> RestResult {
    let name = call.named()?;
    find_roles(call, std::slice::from_ref(&name)).await?;
    apply_change(call, Change::DeleteRole(name)).await
}

/// `GET /v1/tokens`.
pub(crate) async fn tokens(call: &Call<'_>) -> RestResult {
    let state = read(call).await?.state.unwrap_or_default();
    Ok(response::ok(&Tokens::from_wire(&state)))
}

/// `POST /v1/tokens/{token}`.
pub(crate) async fn create_token(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let name = call.named()?;
    let token = parse::<TokenBody>(call, body).await?.into_wire(name)?;
    find_roles(call, &token.roles).await?;
    respond_with_secret(call, Change::CreateToken(token)).await
}

/// `POST /v1/tokens/{token}/rotate`.
pub(crate) async fn rotate_token(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let name = call.named()?;
    let RotationBody { keep_ms, lifetime_ms, digest } = parse(call, body).await?;
    let digest =
        hex::decode(digest).map_err(|_| RestError::invalid("digest must be 64 hexadecimal digits"))?;
    find_token(call, &name).await?;
    let rotation = v1::ClusterRotation { name, digest: Bytes::from(digest), keep_ms, lifetime_ms };
    respond_with_secret(call, Change::RotateToken(rotation)).await
}

async fn respond_with_secret(call: &Call<'_>, change: Change) -> RestResult {
    let reply = send_change(call, change).await?;
    Ok(response::ok(&Secret { secret: reply.secret, warnings: reply.findings }))
}

/// `DELETE /v1/tokens/{token}`.
pub(crate) async fn revoke_token(call: &Call<'_>) -> RestResult {
    let name = call.named()?;
    find_token(call, &name).await?;
    apply_change(call, Change::RevokeToken(name)).await
}

/// `GET /v1/rates`.
pub(crate) async fn rates(call: &Call<'_>) -> RestResult {
    Ok(response::ok(&Rates::from_wire(&read(call).await?.rates)))
}

/// `PUT /v1/tokens/{token}/rate`.
pub(crate) async fn put_rate(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    set_rate(call, parse::<RateBody>(call, body).await?.into_wire()?).await
}

/// Sets the rate of the token in the path; 0 = no limit.
pub(crate) async fn set_rate(call: &Call<'_>, rate: u32) -> RestResult {
    let name = call.named()?;
    find_token(call, &name).await?;
    apply_change(call, Change::SetTokenRate(v1::ClusterTokenRate { name, rate })).await
}
