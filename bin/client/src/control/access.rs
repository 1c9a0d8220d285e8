//! `kritactl role` and `kritactl token`: manage roles, tokens and their permissions.

use std::io::Write;
use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::{Args, Subcommand};
use krita_proto::admin::describe_jwts;
use krita_proto::v1::MetaToken;
use kritaclient::admin::{right_named, rights_names};
use kritaclient::v1::cluster_change::Change;
use kritaclient::{JwtBinding, TokenOptions, TokenPermissions, v1};
use serde_json::{Value, json};

use super::changes::{submit_change, submit_removal};
use super::{rates, secrets};
use crate::confirm::{Consent, parse_prefix};
use crate::connection::Target;
use crate::failure::{Result, refused};
use crate::output::{Output, Printer, shown, with_bytes};

const GRANT_HELP: &str = "\
A permission applies to the keys with a given prefix; the prefix :all: means all keys. admin includes read and
write, and allows managing roles and tokens within that prefix. admin on all keys also allows changing the cluster.";

/// Manage roles.
#[derive(Subcommand, Debug)]
pub enum Role {
    /// Create a role: a named set of permissions that tokens can share.
    #[command(after_help = format!("{GRANT_HELP}\n\nExamples:\n  \
                                    kritactl role create shop --read item/ --write order/\n  \
                                    kritactl role create dashboards --monitor"))]
    Create(RoleArguments),
    /// Add permissions to a role. The change takes effect within seconds.
    #[command(after_help = GRANT_HELP)]
    Grant(RoleArguments),
    /// Remove permissions from a role. The change takes effect within seconds.
    #[command(after_help = format!("{GRANT_HELP}\n\nFails without a change if another grant of the role would still \
                                    allow the access: one with a shorter or longer prefix, or admin."))]
    Revoke(RoleArguments),
    /// List the roles.
    List,
    /// Show a role and the tokens that use it.
    Show {
        /// The role's name.
        name: String,
    },
    /// Delete a role. Fails if a token uses it.
    Delete {
        /// The role's name.
        name: String,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
}

/// A role and permissions.
#[derive(Args, Debug)]
pub struct RoleArguments {
    /// The role's name.
    pub name: String,
    /// The permissions.
    #[command(flatten)]
    pub rights: PermissionArguments,
}

/// Permissions; at least one is required.
#[derive(Args, Debug)]
#[group(id = "rights", required = true, multiple = true)]
pub struct PermissionArguments {
    /// Permission to read and list keys with this prefix.
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub read: Vec<String>,
    /// Permission to write and delete keys with this prefix.
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub write: Vec<String>,
    /// Permission to add keys with this prefix, but not to change, expire or delete them.
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub create: Vec<String>,
    /// Permission to read and write keys with this prefix, and to manage roles and tokens for them.
    #[arg(long, value_name = "PREFIX", value_parser = parse_prefix)]
    pub admin: Vec<String>,
    /// Permission to view cluster status, health and metrics.
    #[arg(long)]
    pub monitor: bool,
    /// Permission to create backups and run the archiver. Includes --read :all: and --monitor.
    #[arg(long)]
    pub backup: bool,
}

/// Manage tokens.
#[derive(Subcommand, Debug)]
pub enum Token {
    /// Create a token and print its secret. The secret is shown only once.
    #[command(after_help = format!("{GRANT_HELP}\n\nExamples:\n  \
                                    kritactl token create till --role shop --expires 90d > till.token\n  \
                                    kritactl token create archiver --backup"))]
    Create(Box<TokenArguments>),
    /// List the tokens with their permissions, expiry and last use (accurate to an hour).
    List,
    /// Replace a token's secret and print the new one. With --keep, both are valid while applications switch over.
    #[command(after_help = "Examples:\n  kritactl token rotate till --keep 1h > till.token")]
    Rotate {
        /// The token's name.
        name: String,
        /// How long the old secret stays valid, such as 30m or 2h.
        #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
        #[arg(visible_alias = "grace-period")]
        keep: Duration,
        /// Renew the token for this long from now, such as 90d [default: keep its expiry].
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        expires: Option<Duration>,
    },
    /// Delete a token. All nodes reject it within seconds.
    Revoke {
        /// The token's name.
        name: String,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
}

/// A new token.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("allowed").required(true).multiple(true))]
#[command(group = clap::ArgGroup::new("matched").multiple(true).requires("issuer"))]
pub struct TokenArguments {
    /// The token's name. It is not secret.
    pub name: String,
    /// Assign this role to the token. Can be repeated.
    #[arg(long = "role", value_name = "ROLE", group = "allowed")]
    pub roles: Vec<String>,
    /// Permission to read and list keys with this prefix.
    #[arg(long, value_name = "PREFIX", group = "allowed", value_parser = parse_prefix)]
    pub read: Vec<String>,
    /// Permission to write and delete keys with this prefix.
    #[arg(long, value_name = "PREFIX", group = "allowed", value_parser = parse_prefix)]
    pub write: Vec<String>,
    /// Permission to add keys with this prefix, but not to change, expire or delete them.
    #[arg(long, value_name = "PREFIX", group = "allowed", value_parser = parse_prefix)]
    pub create: Vec<String>,
    /// Permission to read and write keys with this prefix, and to manage roles and tokens for them.
    #[arg(long, value_name = "PREFIX", group = "allowed", value_parser = parse_prefix)]
    pub admin: Vec<String>,
    /// Permission to view cluster status, health and metrics.
    #[arg(long, group = "allowed")]
    pub monitor: bool,
    /// Permission to create backups and run the archiver. Includes --read :all: and --monitor.
    #[arg(long, group = "allowed")]
    pub backup: bool,
    /// The token's lifetime, such as 12h or 90d [default: no expiry].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub expires: Option<Duration>,
    /// Limit the token to this many request units per second; see `kritactl rate` [default: no limit].
    #[arg(long, value_name = "UNITS", value_parser = rates::parser())]
    pub rate: Option<u32>,
    /// Accept JWTs of this issuer instead of a secret. The nodes must list it in jwt_issuers.
    #[arg(long, value_name = "ISSUER", requires = "matched")]
    pub issuer: Option<String>,
    /// Accept only JWTs with this subject.
    #[arg(long, value_name = "SUBJECT", group = "matched")]
    pub subject: Option<String>,
    /// Accept only JWTs whose claim is or contains this value, such as groups=ops. Can be repeated.
    #[arg(long = "claim", value_name = "NAME=VALUE", group = "matched", value_parser = parse_claim)]
    pub claims: Vec<(String, String)>,
    /// Let the holders of these JWTs create and rotate tokens, if they have the admin permission.
    #[arg(long, requires = "issuer")]
    pub manage_tokens: bool,
}

fn parse_claim(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("a claim must have the form NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl TokenArguments {
    fn options(&self) -> TokenOptions {
        let prefixes = |texts: &[String]| Vec::from_iter(texts.iter().cloned().map(Bytes::from));
        let mut options = TokenOptions::from(TokenPermissions {
            roles: self.roles.clone(),
            read: prefixes(&self.read),
            write: prefixes(&self.write),
            admin: prefixes(&self.admin),
            monitor: self.monitor,
            lifetime: self.expires,
        });
        options.create = prefixes(&self.create);
        options.backup = self.backup;
        options.rate = self.rate.and_then(NonZeroU32::new);
        options.jwt = self.issuer.as_deref().map(|issuer| {
            let subject = self.subject.clone().map(|subject| ("sub".to_owned(), subject));
            JwtBinding::new(issuer, self.claims.iter().cloned().chain(subject))
                .manage_tokens(self.manage_tokens)
        });
        options
    }
}

/// Converts the permission flags to grants.
fn grants(
    read: &[String],
    write: &[String],
    create: &[String],
    admin: &[String],
    flags: [(&str, bool); 2],
) -> Vec<v1::MetaGrant> {
    let named = [("read", read), ("write", write), ("create", create), ("admin", admin)];
    let of_keys =
        named.into_iter().flat_map(|(name, prefixes)| prefixes.iter().map(move |it| (name, it.as_str())));
    let all = of_keys.chain(flags.into_iter().filter_map(|(name, is_set)| is_set.then_some((name, ""))));
    all.map(|(name, prefix)| v1::MetaGrant {
        key_prefix: prefix.to_owned().into(),
        rights: right_named(name).expect("these permission names exist"),
    })
    .collect()
}

impl RoleArguments {
    fn to_wire(&self) -> v1::ClusterRole {
        let PermissionArguments { read, write, create, admin, monitor, backup } = &self.rights;
        v1::ClusterRole {
            name: self.name.clone(),
            grants: grants(read, write, create, admin, [("monitor", *monitor), ("backup", *backup)]),
        }
    }
}

/// Runs a `kritactl role` command.
pub(super) fn role(target: &Target, command: &Role, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    match command {
        Role::Create(role) => submit_change(
            client,
            Change::CreateRole(role.to_wire()),
            &format!("create role {}", role.name),
            print,
        ),
        Role::Grant(role) => {
            submit_change(client, Change::Grant(role.to_wire()), &format!("change role {}", role.name), print)
        }
        Role::Revoke(role) => {
            let role = role.to_wire();
            let (name, permissions) = (role.name.clone(), granted(&role.grants));
            let reply = client.change_cluster(Change::Revoke(role))?;
            let outcome = match reply.changed {
                true => "done".to_owned(),
                false => format!("nothing revoked; it does not grant {permissions}"),
            };
            print.line(
                format_args!("change role {name}: {outcome}"),
                json!({ "changed": reply.changed, "job": null }),
            )
        }
        Role::List => {
            let state = client.read_cluster(true)?;
            for role in &state.roles {
                let line = format!("{}  {}", shown(role.name.as_bytes()), granted(&role.grants));
                print.item(
                    |out| writeln!(out, "{line}"),
                    || json!({ "role": role.name, "grants": grants_value(&role.grants) }),
                )?;
            }
            end_list(state.roles.is_empty(), "no roles", print)
        }
        Role::Show { name } => {
            let state = client.read_cluster(true)?;
            let role = state.roles.iter().find(|role| role.name == *name);
            let role =
                role.ok_or_else(|| refused!("role {name} does not exist, or this token may not manage it"))?;
            let has_it = |token: &&v1::MetaToken| token.roles.contains(name);
            let tokens: Vec<&str> =
                state.tokens.iter().filter(has_it).map(|token| token.name.as_str()).collect();
            let holders = if tokens.is_empty() { "none".to_owned() } else { tokens.join(", ") };
            print.line(
                format_args!("{name}  {}\ntokens: {holders}", granted(&role.grants)),
                json!({ "role": role.name, "grants": grants_value(&role.grants), "tokens": tokens }),
            )
        }
        Role::Delete { name, consent } => submit_removal(
            client,
            Change::DeleteRole(name.clone()),
            &format!("delete role {name}"),
            *consent,
            print,
        ),
    }
}

/// Runs a `kritactl token` command.
pub(super) fn token(target: &Target, command: &Token, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    match command {
        Token::Create(token) => {
            let reply = client.create_token_with_warnings(&token.name, token.options())?;
            super::changes::show_warnings(&reply);
            secrets::show(&token.name, &reply.secret, print)
        }
        Token::Rotate { name, keep, expires } => secrets::rotate(client, name, *keep, *expires, print),
        Token::List => {
            let state = client.read_cluster(true)?;
            for token in &state.tokens {
                print.item(|out| token_text(out, token), || token_value(token))?;
            }
            end_list(
                state.tokens.is_empty(),
                "no tokens, apart from the admin token in the node configuration",
                print,
            )
        }
        Token::Revoke { name, consent } => submit_removal(
            client,
            Change::RevokeToken(name.clone()),
            &format!("revoke token {name}"),
            *consent,
            print,
        ),
    }
}

pub(super) fn end_list(is_empty: bool, none: &str, print: &mut Printer<'_>) -> Result {
    if is_empty && print.output() == Output::Text {
        print.bytes(format!("{none}\n").as_bytes())?;
    }
    Ok(print.end_list()?)
}

/// Formats grants for text output.
fn granted(grants: &[v1::MetaGrant]) -> String {
    let grant = |grant: &v1::MetaGrant| {
        let names = rights_names(grant.rights);
        let rights = names.join(" and ");
        match grant.key_prefix.is_empty() {
            true if names.iter().all(|name| ["monitor", "backup"].contains(name)) => rights,
            true => format!("{rights} all keys"),
            false => format!("{rights} {}", shown(&grant.key_prefix)),
        }
    };
    grants.iter().map(grant).collect::<Vec<String>>().join(", ")
}

fn grants_value(grants: &[v1::MetaGrant]) -> Value {
    let grant = |it: &v1::MetaGrant| {
        with_bytes(json!({ "rights": rights_names(it.rights) }), "prefix", &it.key_prefix)
    };
    grants.iter().map(grant).collect()
}

/// Formats a time in milliseconds since 1970 as RFC 3339. Returns `None` for 0, which means never.
pub(super) fn format_time(milliseconds: u64) -> Option<String> {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(milliseconds));
    // RFC 3339 cannot represent years beyond 9999.
    let has_form = (1..253_402_300_800_000).contains(&milliseconds);
    time.filter(|_| has_form).map(|time| humantime::format_rfc3339_seconds(time).to_string())
}

fn token_text(out: &mut dyn Write, token: &MetaToken) -> std::io::Result<()> {
    write!(out, "{}", shown(token.name.as_bytes()))?;
    if !token.roles.is_empty() {
        write!(out, "  roles {}", token.roles.join(", "))?;
    }
    if !token.grants.is_empty() {
        write!(out, "  {}", granted(&token.grants))?;
    }
    if let Some(binding) = &token.jwt {
        write!(out, "  {}", describe_jwts(binding))?;
    }
    if token.rate != 0 {
        write!(out, "  rate {}/s", token.rate)?;
    }
    match format_time(token.expires_ms) {
        Some(end) => write!(out, "  expires {end}")?,
        None => write!(out, "  does not expire")?,
    }
    match format_time(token.last_used_ms) {
        Some(last) => writeln!(out, "  last used {last}"),
        None => writeln!(out, "  not used yet"),
    }
}

fn token_value(token: &MetaToken) -> Value {
    let mut value = json!({
        "token": token.name,
        "roles": token.roles,
        "grants": grants_value(&token.grants),
        "created": format_time(token.created_ms),
        "expires": format_time(token.expires_ms),
        "last_used": format_time(token.last_used_ms),
        "rate": (token.rate != 0).then_some(token.rate),
    });
    if let Some(jwt) = &token.jwt {
        let claims =
            Vec::from_iter(jwt.claims.iter().map(|it| json!({ "name": it.name, "value": it.value })));
        value["jwt"] = json!({ "issuer": jwt.issuer, "claims": claims, "manage_tokens": jwt.manage_tokens });
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_are_formatted_as_text_and_json() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<String>>();
        let typed = grants(
            &texts(&["item/", ""]),
            &texts(&["order/"]),
            &[],
            &[],
            [("monitor", true), ("backup", false)],
        );
        assert_eq!(granted(&typed), "read item/, read all keys, write order/, monitor");
        assert_eq!(grants_value(&typed)[0], json!({ "prefix": "item/", "rights": ["read"] }));
    }

    #[test]
    fn token_text_shows_expiry_and_last_use() {
        let token = MetaToken {
            name: "till".into(),
            roles: vec!["shop".into()],
            expires_ms: 1_800_000_000_000,
            ..Default::default()
        };
        let mut out = Vec::new();
        token_text(&mut out, &token).expect("writing to a vector succeeds");
        let text = String::from_utf8(out).expect("text");
        assert_eq!(text, "till  roles shop  expires 2027-01-15T08:00:00Z  not used yet\n");
        assert_eq!(format_time(u64::MAX), None);
    }
}
