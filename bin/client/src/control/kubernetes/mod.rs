//! `kritactl kubernetes-secrets`, which a hook of the Helm chart runs: creates the admin token, the CA and the nodes'
//! certificate as secrets, so that the chart's templates need no randomness.
//!
//! It never replaces a token or a CA. Each step writes one secret atomically, so a failed run can be repeated.

mod api_server;
pub(super) mod forming;

use std::collections::BTreeSet;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use krita_net::certificates::{AUTHORITY_NAME, Authority, CertifiedKey, Validity, authority};
use krita_proto::ordering::CollectTree as _;
use krita_toolkit::certificates::Certificate;
use serde_json::{Value, json};

use crate::failure::{Failure, Result};
use crate::output::Printer;

/// Argo CD would otherwise prune a secret that has the release's labels, but is not among its manifests.
const KEEP_ANNOTATIONS: [(&str, &str); 2] = [
    ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
];

const TLS_TYPE: &str = "kubernetes.io/tls";

/// The arguments of `kubernetes-secrets`.
#[derive(Args, Debug)]
pub struct SecretsArguments {
    /// Label new secrets as part of this Helm release.
    #[arg(long, value_name = "NAME")]
    pub release: String,
    /// Store an admin token in this secret.
    #[arg(long, value_name = "NAME")]
    pub token_secret: Option<String>,
    /// Store a CA in this secret.
    #[arg(long, value_name = "NAME", requires = "tls_secret")]
    pub ca_secret: Option<String>,
    /// Store the nodes' certificate in this secret.
    #[arg(long, value_name = "NAME", requires = "ca_secret")]
    pub tls_secret: Option<String>,
    /// Issue the certificate for these host names and IP addresses.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub names: Vec<String>,
}

/// The secrets of one namespace, as Kubernetes objects.
trait Secrets {
    fn get(&self, name: &str) -> Result<Option<Value>, String>;

    /// Creates a secret, or updates one from [`Secrets::get`]. Fails if another process has written it meanwhile.
    fn save(&mut self, name: &str, secret: &Value) -> Result<(), String>;
}

/// Creates what is missing, and prints the names of the secrets that it has written.
pub(super) fn run(arguments: &SecretsArguments, print: &mut Printer<'_>) -> Result {
    let written = api_server::Api::of_pod()
        .and_then(|mut api| reconcile(&mut api, arguments))
        .map_err(Failure::Refused)?;
    Ok(print.result(
        |out| written.iter().try_for_each(|name| writeln!(out, "wrote the secret {name}")),
        || json!({ "written": written }),
    )?)
}

fn reconcile(secrets: &mut dyn Secrets, arguments: &SecretsArguments) -> Result<Vec<String>, String> {
    let mut release = Release { secrets, name: &arguments.release, written: Vec::new() };
    if let Some(name) = &arguments.token_secret {
        release.ensure_token(name)?;
    }
    if let (Some(ca_name), Some(tls_name)) = (&arguments.ca_secret, &arguments.tls_secret) {
        let ca = release.ensure_ca(ca_name, tls_name)?;
        release.ensure_certificate(tls_name, &ca, &arguments.names)?;
    }
    Ok(release.written)
}

/// The secrets of one Helm release.
struct Release<'a> {
    secrets: &'a mut dyn Secrets,
    name: &'a str,
    written: Vec<String>,
}

impl Release<'_> {
    fn ensure_token(&mut self, name: &str) -> Result<(), String> {
        if let Some(found) = self.secrets.get(name)? {
            text_of(&found, "token")?;
            return self.update(name, &found, &[]);
        }
        let token = super::secrets::generate()?;
        self.update(name, &self.empty(name, "Opaque"), &[("token", &token)])
    }

    fn ensure_ca(&mut self, name: &str, tls_name: &str) -> Result<CertifiedKey, String> {
        if let Some(found) = self.secrets.get(name)? {
            self.update(name, &found, &[])?;
            return Ok(CertifiedKey {
                certificate: text_of(&found, "tls.crt")?,
                key: text_of(&found, "tls.key")?,
            });
        }
        if self.secrets.get(tls_name)?.is_some() {
            return Err(format!(
                "the secret {name} is missing, and no client would trust a new CA: restore it, or keep the \
                 certificate with --set tls.existingSecret={tls_name}"
            ));
        }
        let ca = authority(AUTHORITY_NAME, Validity::LONG)
            .map_err(|error| format!("cannot generate a CA: {error}"))?;
        self.update(
            name,
            &self.empty(name, TLS_TYPE),
            &[("tls.crt", &ca.certificate), ("tls.key", &ca.key)],
        )?;
        Ok(ca)
    }

    /// Issues a certificate, unless the secret has one from this CA for these names.
    fn ensure_certificate(&mut self, name: &str, ca: &CertifiedKey, names: &[String]) -> Result<(), String> {
        let issuer = first_certificate(&ca.certificate)?;
        if issuer.has_key(ca.key.as_bytes()) != Ok(true) {
            return Err("the CA's tls.key must match its tls.crt: restore its secret".to_owned());
        }
        let issued = Authority::new(&ca.certificate, &ca.key)
            .and_then(|authority| {
                authority.node(names, None, Validity { from: issuer.from, until: issuer.until })
            })
            .map_err(|error| format!("cannot issue the nodes' certificate: {error}"))?;
        let wanted = remote_names(&first_certificate(&issued.certificate)?);
        let secret = self.secrets.get(name)?.unwrap_or_else(|| self.empty(name, TLS_TYPE));
        let current = text_of(&secret, "tls.crt").and_then(|pem| first_certificate(&pem));
        if current.is_ok_and(|current| current.is_signed_by(&issuer) && remote_names(&current) == wanted) {
            return self.update(name, &secret, &[]);
        }
        self.update(
            name,
            &secret,
            &[("ca.crt", &ca.certificate), ("tls.crt", &issued.certificate), ("tls.key", &issued.key)],
        )
    }

    fn empty(&self, name: &str, kind: &str) -> Value {
        let labels = json!({
            "app.kubernetes.io/name": "krita",
            "app.kubernetes.io/instance": self.name,
            "app.kubernetes.io/component": "node",
        });
        json!({ "apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": { "name": name, "labels": labels } })
    }

    /// Adds `data` and any missing [`KEEP_ANNOTATIONS`] to a secret, and saves it if that has changed it.
    fn update(&mut self, name: &str, before: &Value, data: &[(&str, &str)]) -> Result<(), String> {
        let mut secret = before.clone();
        for (key, text) in data {
            secret["data"][key] = STANDARD.encode(text).into();
        }
        for (key, value) in KEEP_ANNOTATIONS {
            let annotation = &mut secret["metadata"]["annotations"][key];
            if annotation.is_null() {
                *annotation = value.into();
            }
        }
        if secret != *before {
            self.secrets.save(name, &secret)?;
            self.written.push(name.to_owned());
        }
        Ok(())
    }
}

fn text_of(secret: &Value, key: &str) -> Result<String, String> {
    let name = secret["metadata"]["name"].as_str().unwrap_or_default();
    let text =
        secret["data"][key].as_str().and_then(|data| String::from_utf8(STANDARD.decode(data).ok()?).ok());
    text.ok_or_else(|| format!("the secret {name} must have the key {key}: restore it"))
}

fn first_certificate(pem: &str) -> Result<Certificate, String> {
    Ok(Certificate::all(pem.as_bytes())
        .map_err(|error| format!("a secret's tls.crt {error}"))?
        .swap_remove(0))
}

/// A certificate's names without the loopback addresses, of which a certificate from Helm's templates has fewer.
fn remote_names(certificate: &Certificate) -> BTreeSet<String> {
    let is_remote = |name: &&String| !name.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    certificate.names.iter().filter(is_remote).cloned().collect_tree()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    type Namespace = BTreeMap<String, Value>;

    impl Secrets for Namespace {
        fn get(&self, name: &str) -> Result<Option<Value>, String> {
            Ok(BTreeMap::get(self, name).cloned())
        }

        fn save(&mut self, name: &str, secret: &Value) -> Result<(), String> {
            self.insert(name.to_owned(), secret.clone());
            Ok(())
        }
    }

    fn hook(namespace: &mut Namespace, host: &str) -> Result<Vec<String>, String> {
        let [token_secret, ca_secret, tls_secret] = ["admin", "ca", "tls"].map(|name| Some(name.to_owned()));
        let (release, names) = ("krita".to_owned(), vec![host.to_owned()]);
        reconcile(namespace, &SecretsArguments { release, token_secret, ca_secret, tls_secret, names })
    }

    fn installed() -> Namespace {
        let mut namespace = Namespace::new();
        assert_eq!(hook(&mut namespace, "a.example").unwrap(), ["admin", "ca", "tls"]);
        namespace
    }

    #[test]
    fn second_run_writes_nothing() {
        assert_eq!(hook(&mut installed(), "a.example"), Ok(Vec::new()));
    }

    #[test]
    fn changed_names_replace_only_the_certificate() {
        assert_eq!(hook(&mut installed(), "b.example").unwrap(), ["tls"]);
    }

    #[test]
    fn adopted_secrets_keep_their_data_and_are_protected_from_pruning() {
        let expected = installed();
        let mut namespace = expected.clone();
        namespace.values_mut().for_each(|secret| secret["metadata"]["annotations"] = Value::Null);
        hook(&mut namespace, "a.example").unwrap();
        assert_eq!(namespace, expected);
    }

    #[test]
    fn lost_ca_is_not_replaced() {
        let mut namespace = installed();
        namespace.remove("ca");
        assert!(hook(&mut namespace, "a.example").unwrap_err().contains("ca is missing"));
        assert!(!namespace.contains_key("ca"));
    }
}
