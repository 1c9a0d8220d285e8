//! Roles and tokens, as `kritactl role` and `kritactl token` have them.

use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use krita_net::http::{IncomingBody, OutgoingBody, Response, StatusCode};
use krita_proto::admin;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;
use serde::Deserialize;
use serde_json::{Value, json};

use super::changes::{absent, ask, carry_out, parse, state};
use super::object::Object;
use super::refusal::Refusal;
use super::{Call, answer};
use crate::meta::access::{GRANTS_MAX, TOKEN_GRANTS_MAX, TOKEN_ROLES_MAX};
use crate::server::gateway::Gateway;

/// Rights on the keys with a prefix. Without one: on all keys.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GrantBody {
    prefix: Option<String>,
    prefix_base64: Option<String>,
    rights: Vec<String>,
}

/// What a role grants.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RoleBody {
    grants: Vec<Object<GrantBody>>,
}

/// A new token.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenBody {
    #[serde(default)]
    roles: Vec<String>,
    #[serde(default)]
    grants: Vec<Object<GrantBody>>,
    #[serde(default)]
    lifetime_ms: u64,
}

/// How long a secret that is replaced stays good.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RotationBody {
    #[serde(default)]
    keep_ms: u64,
}

impl GrantBody {
    fn into_wire(self) -> Result<v1::MetaGrant, Refusal> {
        let key_prefix = match (self.prefix, self.prefix_base64) {
            (Some(_), Some(_)) => {
                return Err(Refusal::invalid("a grant cannot have both prefix and prefix_base64"));
            }
            (Some(text), None) => Bytes::from(text),
            (None, Some(base64)) => {
                let bytes = STANDARD.decode(base64);
                bytes.map_err(|_| Refusal::invalid("prefix_base64 is not valid base64"))?.into()
            }
            (None, None) => Bytes::new(),
        };
        if self.rights.is_empty() {
            return Err(Refusal::invalid("a grant must list at least one permission in rights"));
        }
        let mut rights = 0;
        for name in &self.rights {
            let unknown = || {
                format!(
                    "unknown permission {name:?}: expected one of {}",
                    admin::RIGHTS.map(|right| right.0).join(", ")
                )
            };
            rights |= admin::right_named(name).ok_or_else(|| Refusal::invalid(unknown()))?;
        }
        Ok(v1::MetaGrant { key_prefix, rights })
    }
}

impl RoleBody {
    fn into_wire(self) -> Result<Vec<v1::MetaGrant>, Refusal> {
        match self.grants.len() {
            1..=GRANTS_MAX => into_wire(self.grants),
            _ => Err(Refusal::invalid("a role must have 1 to 64 grants")),
        }
    }
}

fn into_wire(grants: Vec<Object<GrantBody>>) -> Result<Vec<v1::MetaGrant>, Refusal> {
    grants.into_iter().map(|Object(grant)| grant.into_wire()).collect()
}

fn grants_json(grants: &[v1::MetaGrant]) -> Value {
    let grant = |grant: &v1::MetaGrant| {
        json!({
            "prefix": std::str::from_utf8(&grant.key_prefix).ok(),
            "prefix_base64": STANDARD.encode(&grant.key_prefix),
            "rights": admin::rights_names(grant.rights),
        })
    };
    grants.iter().map(grant).collect()
}

/// `GET /v1/roles`.
pub(crate) async fn roles<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let state = state(gateway, call).await?;
    let roles =
        state.roles.iter().map(|role| json!({ "role": role.name, "grants": grants_json(&role.grants) }));
    Ok(answer::json(StatusCode::OK, &json!({ "roles": roles.collect::<Vec<Value>>() })))
}

/// What is named must be there: 404 otherwise.
async fn find_roles<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    names: &[String],
) -> Result<(), Refusal> {
    let state = state(gateway, call).await?;
    let is_there = |name: &&String| state.roles.iter().any(|role| role.name == **name);
    match names.iter().find(|name| !is_there(name)) {
        Some(name) => Err(absent(format!("there is no role named {name:?}"))),
        None => Ok(()),
    }
}

async fn find_token<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    name: &str,
) -> Result<(), Refusal> {
    match state(gateway, call).await?.tokens.iter().any(|token| token.name == name) {
        true => Ok(()),
        false => Err(absent(format!("there is no token named {name:?}"))),
    }
}

/// `POST /v1/roles/{role}`.
pub(crate) async fn create_role<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let name = call.named()?;
    let grants = parse::<RoleBody>(call, body).await?.into_wire()?;
    carry_out(gateway, call, Change::CreateRole(v1::ClusterRole { name, grants })).await
}

/// `POST /v1/roles/{role}/grant` and `/revoke`.
pub(crate) async fn change_role<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
    change: fn(v1::ClusterRole) -> Change,
) -> Result<Response<OutgoingBody>, Refusal> {
    let name = call.named()?;
    let grants = parse::<RoleBody>(call, body).await?.into_wire()?;
    find_roles(gateway, call, std::slice::from_ref(&name)).await?;
    carry_out(gateway, call, change(v1::ClusterRole { name, grants })).await
}

/// `DELETE /v1/roles/{role}`.
pub(crate) async fn delete_role<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let name = call.named()?;
    find_roles(gateway, call, std::slice::from_ref(&name)).await?;
    carry_out(gateway, call, Change::DeleteRole(name)).await
}

/// `GET /v1/tokens`.
pub(crate) async fn tokens<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let state = state(gateway, call).await?;
    let time = |milliseconds: u64| (milliseconds != 0).then_some(milliseconds);
    let tokens = state.tokens.iter().map(|token| {
        json!({
            "token": token.name,
            "roles": token.roles,
            "grants": grants_json(&token.grants),
            "created_ms": time(token.created_ms),
            "expires_ms": time(token.expires_ms),
            "last_used_ms": time(token.last_used_ms),
        })
    });
    Ok(answer::json(StatusCode::OK, &json!({ "tokens": tokens.collect::<Vec<Value>>() })))
}

/// `POST /v1/tokens/{token}`.
pub(crate) async fn create_token<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let name = call.named()?;
    let TokenBody { roles, grants, lifetime_ms } = parse(call, body).await?;
    if roles.len() > TOKEN_ROLES_MAX || grants.len() > TOKEN_GRANTS_MAX {
        return Err(Refusal::invalid("a token must have at most 16 roles and 8 direct grants"));
    }
    let grants = into_wire(grants)?;
    find_roles(gateway, call, &roles).await?;
    let token = v1::ClusterToken { name, digest: Bytes::new(), roles, grants, lifetime_ms };
    tell_secret(gateway, call, Change::CreateToken(token)).await
}

/// `POST /v1/tokens/{token}/rotate`.
pub(crate) async fn rotate_token<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let name = call.named()?;
    let RotationBody { keep_ms } = parse(call, body).await?;
    find_token(gateway, call, &name).await?;
    let rotation = v1::ClusterRotation { name, digest: Bytes::new(), keep_ms };
    tell_secret(gateway, call, Change::RotateToken(rotation)).await
}

async fn tell_secret<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    change: Change,
) -> Result<Response<OutgoingBody>, Refusal> {
    let reply = ask(gateway, call, change).await?;
    Ok(answer::json(StatusCode::OK, &json!({ "secret": reply.secret })))
}

/// `DELETE /v1/tokens/{token}`.
pub(crate) async fn revoke_token<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let name = call.named()?;
    find_token(gateway, call, &name).await?;
    carry_out(gateway, call, Change::RevokeToken(name)).await
}
