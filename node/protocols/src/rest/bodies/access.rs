//! The bodies of `/v1/roles`, `/v1/tokens`, `/v1/rates` and `/v1/whoami`.

use std::num::{NonZeroU32, NonZeroU64};

use bytes::Bytes;
use krita_node_config::Config;
use krita_node_metadata::Rights;
use krita_node_metadata::access::{CLAIMS_MAX, GRANTS_MAX, RATE_MAX, TOKEN_GRANTS_MAX, TOKEN_ROLES_MAX};
use krita_node_request::access::Principal;
use krita_proto::protection;
use krita_proto::v1::MetaSnapshot;
use krita_proto::{admin, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::encoding::Base64;
use super::object::Object;
use crate::rest::error::RestError;

/// Permissions on the keys that start with prefix, or on all keys. monitor and backup need neither.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Grant {
    prefix: Option<String>,
    prefix_base64: Option<Base64<String>>,
    /// Grants the permissions on all keys, in place of a prefix.
    #[serde(default)]
    all_keys: bool,
    #[schemars(length(min = 1))]
    rights: Vec<Permission<String>>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(inline, extend("enum" = admin::RIGHTS.map(|(name, _)| name)))]
struct Permission<T>(T);

impl Grant {
    fn into_wire(self) -> Result<v1::MetaGrant, RestError> {
        let key_prefix = match (self.prefix, self.prefix_base64) {
            (Some(_), Some(_)) => {
                return Err(RestError::invalid("a grant cannot have both prefix and prefix_base64"));
            }
            (Some(text), None) => Bytes::from(text),
            (None, Some(base64)) => {
                base64.decode().map_err(|_| RestError::invalid("prefix_base64 is not valid base64"))?
            }
            (None, None) => Bytes::new(),
        };
        if self.rights.is_empty() {
            return Err(RestError::invalid("a grant must list at least one permission in rights"));
        }
        let mut rights = 0;
        for Permission(name) in &self.rights {
            rights |= admin::right_named(name).ok_or_else(|| {
                let known = admin::RIGHTS.map(|(name, _)| name).join(", ");
                RestError::invalid(format!("unknown permission {name:?}: expected one of {known}"))
            })?;
        }
        let needs_keys = self.rights.iter().any(|it| !["monitor", "backup"].contains(&it.0.as_str()));
        if needs_keys && key_prefix.is_empty() != self.all_keys {
            return Err(RestError::invalid(
                "a grant must have either a prefix that is not empty, or all_keys: true",
            ));
        }
        Ok(v1::MetaGrant { key_prefix, rights })
    }
}

fn grants_into_wire(grants: Vec<Object<Grant>>) -> Result<Vec<v1::MetaGrant>, RestError> {
    grants.into_iter().map(|Object(grant)| grant.into_wire()).collect()
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RoleBody {
    #[schemars(length(min = 1, max = GRANTS_MAX))]
    grants: Vec<Object<Grant>>,
}

impl RoleBody {
    pub(crate) fn into_wire(self) -> Result<Vec<v1::MetaGrant>, RestError> {
        match self.grants.len() {
            1..=GRANTS_MAX => grants_into_wire(self.grants),
            _ => Err(RestError::invalid(format!("a role must have 1 to {GRANTS_MAX} grants"))),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TokenBody {
    #[serde(default)]
    #[schemars(length(max = TOKEN_ROLES_MAX), inner(length(min = 1, max = 128)))]
    roles: Vec<String>,
    #[serde(default)]
    #[schemars(length(max = TOKEN_GRANTS_MAX))]
    grants: Vec<Object<Grant>>,
    /// In milliseconds.
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    lifetime_ms: u64,
    /// In request units per second. The default is no limit.
    #[schemars(range(min = 1, max = RATE_MAX))]
    rate: Option<u32>,
    /// The token then has no secret.
    jwt: Option<Object<JwtBinding>>,
}

/// The JWTs that authenticate as a token.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct JwtBinding {
    #[schemars(length(min = 1))]
    issuer: String,
    /// All of them must match.
    #[schemars(length(min = 1, max = CLAIMS_MAX))]
    claims: Vec<Object<JwtClaim>>,
    /// Whether their holders may create and rotate tokens, given the admin permission.
    #[serde(default)]
    manage_tokens: bool,
}

/// A claim that must equal the value, or be an array that contains it.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct JwtClaim {
    /// A top-level name such as sub, or a JSON Pointer.
    #[schemars(length(min = 1))]
    name: String,
    #[schemars(length(min = 1))]
    value: String,
}

impl JwtBinding {
    fn into_wire(self) -> v1::JwtBinding {
        let claims =
            self.claims.into_iter().map(|Object(JwtClaim { name, value })| v1::JwtClaim { name, value });
        v1::JwtBinding { issuer: self.issuer, claims: claims.collect(), manage_tokens: self.manage_tokens }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct BoundJwts<'a> {
    issuer: &'a str,
    claims: Vec<JwtClaim>,
    manage_tokens: bool,
}

impl<'a> BoundJwts<'a> {
    fn from_wire(binding: &'a v1::JwtBinding) -> Self {
        let claims =
            binding.claims.iter().map(|it| JwtClaim { name: it.name.clone(), value: it.value.clone() });
        Self { issuer: &binding.issuer, claims: claims.collect(), manage_tokens: binding.manage_tokens }
    }
}

impl TokenBody {
    pub(crate) fn into_wire(self, name: String) -> Result<v1::ClusterToken, RestError> {
        let Self { roles, grants, lifetime_ms, rate, jwt } = self;
        if roles.len() > TOKEN_ROLES_MAX || grants.len() > TOKEN_GRANTS_MAX {
            return Err(RestError::invalid(format!(
                "a token must have at most {TOKEN_ROLES_MAX} roles and {TOKEN_GRANTS_MAX} direct grants"
            )));
        }
        Ok(v1::ClusterToken {
            name,
            digest: Bytes::new(),
            roles,
            grants: grants_into_wire(grants)?,
            lifetime_ms,
            rate: rate.map_or(Ok(0), |rate| RateBody { rate }.into_wire())?,
            jwt: jwt.map(|Object(binding)| binding.into_wire()),
        })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RateBody {
    /// In request units per second, for the whole cluster.
    #[schemars(range(min = 1, max = RATE_MAX))]
    rate: u32,
}

impl RateBody {
    pub(crate) fn into_wire(self) -> Result<u32, RestError> {
        match self.rate {
            1..=RATE_MAX => Ok(self.rate),
            _ => Err(RestError::invalid(format!("a rate must be 1 to {RATE_MAX} request units per second"))),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Rates<'a> {
    rates: Vec<Rate<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct Rate<'a> {
    token: &'a str,
    /// In request units per second.
    rate: u32,
    /// Request units, on average over the last five seconds.
    used_per_second: u64,
    /// Requests, on average over the last five seconds.
    rejected_per_second: u64,
}

impl<'a> Rates<'a> {
    pub(crate) fn from_wire(rates: &'a [v1::RateUsage]) -> Self {
        let rates = rates.iter().map(|usage| Rate {
            token: &usage.token,
            rate: usage.rate,
            used_per_second: usage.used_per_second,
            rejected_per_second: usage.rejected_per_second,
        });
        Self { rates: rates.collect() }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RotationBody {
    /// In milliseconds.
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    pub(crate) keep_ms: u64,
    /// The token's new lifetime from now, in milliseconds. By default, it keeps its expiry.
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    pub(crate) lifetime_ms: u64,
    /// The SHA-256 hash, in hexadecimal, of a random secret that the client has generated, so that a lost response
    /// cannot lose it. The response's secret is then empty. By default, the node generates one.
    #[serde(default)]
    #[schemars(pattern("^([0-9a-fA-F]{64})?$"))]
    pub(crate) digest: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
struct Granted<'a> {
    prefix: Option<&'a str>,
    prefix_base64: Base64<&'a [u8]>,
    #[schemars(length(min = 1))]
    rights: Vec<Permission<&'static str>>,
}

impl<'a> Granted<'a> {
    fn from_wire(grant: &'a v1::MetaGrant) -> Self {
        Self::new(&grant.key_prefix, grant.rights)
    }

    fn new(prefix: &'a [u8], rights: u32) -> Self {
        Self {
            prefix: std::str::from_utf8(prefix).ok(),
            prefix_base64: Base64(prefix),
            rights: admin::rights_names(rights).into_iter().map(Permission).collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Roles<'a> {
    roles: Vec<Role<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct Role<'a> {
    #[schemars(length(min = 1, max = 128))]
    role: &'a str,
    grants: Vec<Granted<'a>>,
}

impl<'a> Roles<'a> {
    pub(crate) fn from_wire(state: &'a MetaSnapshot) -> Self {
        let roles = state.roles.iter().map(|role| Role {
            role: &role.name,
            grants: role.grants.iter().map(Granted::from_wire).collect(),
        });
        Self { roles: roles.collect() }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Tokens<'a> {
    tokens: Vec<Token<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct Token<'a> {
    #[schemars(length(min = 1, max = 128))]
    token: &'a str,
    #[schemars(length(max = TOKEN_ROLES_MAX), inner(length(min = 1, max = 128)))]
    roles: &'a [String],
    grants: Vec<Granted<'a>>,
    created_ms: Option<NonZeroU64>,
    expires_ms: Option<NonZeroU64>,
    last_used_ms: Option<NonZeroU64>,
    /// In request units per second; null = no limit.
    rate: Option<NonZeroU32>,
    /// Absent for a token with a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    jwt: Option<BoundJwts<'a>>,
}

impl<'a> Tokens<'a> {
    pub(crate) fn from_wire(state: &'a v1::MetaSnapshot) -> Self {
        let tokens = state.tokens.iter().map(|token| Token {
            token: &token.name,
            roles: &token.roles,
            grants: token.grants.iter().map(Granted::from_wire).collect(),
            created_ms: NonZeroU64::new(token.created_ms),
            expires_ms: NonZeroU64::new(token.expires_ms),
            last_used_ms: NonZeroU64::new(token.last_used_ms),
            rate: NonZeroU32::new(token.rate),
            jwt: token.jwt.as_ref().map(BoundJwts::from_wire),
        });
        Self { tokens: tokens.collect() }
    }
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Identity<'a> {
    /// admin: the configured admin token. anyone: the node requires no token. anonymous: the node requires a token, and
    /// the request has none.
    #[schemars(extend("enum" = ["admin", "anyone", "token", "anonymous"]))]
    kind: &'static str,
    /// The name of the token, if the kind is token.
    name: Option<&'a str>,
    expires_ms: Option<NonZeroU64>,
    /// In request units per second; null = no limit.
    rate: Option<NonZeroU32>,
    /// Including the grants of the token's roles, and the permissions that admin implies.
    grants: Vec<Granted<'a>>,
    may_monitor: bool,
    /// The caller has the admin permission on all keys, so it may change the cluster.
    may_administer: bool,
    /// Null for an anonymous caller.
    cluster_name: Option<&'a str>,
    node_id: Option<&'a str>,
    /// primary, demoted or standby. Only a primary accepts writes. Null for an anonymous caller, and during startup.
    site_role: Option<&'static str>,
}

impl<'a> Identity<'a> {
    pub(crate) fn new(
        principal: Option<&'a Principal>,
        node: &'a Config,
        role: Option<protection::Role>,
    ) -> Self {
        let everything = || vec![(&[][..], Rights::ADMINISTER)];
        let (kind, token, grants) = match principal {
            None => ("anonymous", None, Vec::new()),
            Some(Principal::Anyone) => ("anyone", None, everything()),
            Some(Principal::Admin) => ("admin", None, everything()),
            Some(Principal::Token(token)) => ("token", Some(token), token.permissions.by_prefix().collect()),
        };
        let may_everywhere =
            |wanted| grants.iter().any(|(prefix, rights)| prefix.is_empty() && rights.include(wanted));
        Self {
            kind,
            name: token.map(|token| &*token.token),
            expires_ms: token.and_then(|token| NonZeroU64::new(token.until_ms)),
            rate: token.and_then(|token| NonZeroU32::new(token.rate)),
            may_monitor: may_everywhere(Rights::MONITOR),
            may_administer: may_everywhere(Rights::ADMINISTER),
            grants: grants
                .iter()
                .map(|&(prefix, rights)| Granted::new(prefix, implied(prefix, rights)))
                .collect(),
            cluster_name: principal.map(|_| &*node.cluster_name),
            node_id: principal.map(|_| &*node.node_id),
            site_role: principal.and(role).map(protection::Role::name),
        }
    }
}

/// Returns the bits of all permissions that a grant implies. The monitor permission is included only if the grant
/// covers all keys. The backup permission is never added, because clients of earlier releases do not know its name.
fn implied(prefix: &[u8], rights: Rights) -> u32 {
    let monitor = prefix.is_empty().then_some(Rights::MONITOR);
    let all = [Rights::READ, Rights::WRITE, Rights::ADMINISTER].into_iter().chain(monitor);
    all.filter(|right| rights.include(*right)).fold(rights, Rights::and).bits()
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Secret {
    /// Empty for a token that is bound to JWTs.
    pub secret: String,
    /// Why the token may not work as intended. Absent if there is no such reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
