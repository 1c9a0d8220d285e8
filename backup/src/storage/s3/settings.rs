//! The AWS settings: environment variables, which take precedence, and a profile in the shared `config` and
//! `credentials` files. `reqsign` parses the files. An empty variable counts as unset.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use futures_util::FutureExt as _;
use reqsign_aws_core::{Profile, SharedConfig};
use reqsign_core::{Context, FileRead, StaticEnv};
use reqwest::Url;

use krita_proto::ordering::CollectTree as _;

use super::super::read_text;

const CONFIG_FILE: (&str, &str) = ("AWS_CONFIG_FILE", "~/.aws/config");
const CREDENTIALS_FILE: (&str, &str) = ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials");

/// A selected profile has at least one of these settings. `reqsign` returns a missing profile as an empty one.
const USUAL_SETTINGS: &str = "aws_access_key_id credential_process role_arn sso_session sso_start_url login_session \
                              region endpoint_url services s3 ca_bundle output";

#[derive(Clone)]
pub(super) struct Settings {
    variables: BTreeMap<String, String>,
    /// The selected profile.
    profile: Profile,
    /// The variables and the files, for `reqsign`.
    pub(super) context: Context,
}

#[derive(Debug)]
struct Files;

impl FileRead for Files {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        let unreadable = |error| reqsign_core::Error::config_invalid(format!("cannot read {path}: {error}"));
        read_text(Path::new(path)).map(String::into_bytes).map_err(unreadable)
    }
}

impl Settings {
    pub(super) fn of_process() -> Result<Self, String> {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        // A service has no HOME variable, but its user has a home directory.
        let home = std::env::home_dir().map(|home| ("HOME".into(), home.into()));
        Self::load(std::env::vars_os().chain(home).filter_map(text))
    }

    /// Reads the files that these variables name.
    pub(super) fn load(variables: impl IntoIterator<Item = (String, String)>) -> Result<Self, String> {
        let trimmed = variables.into_iter().map(|(name, value)| (name, value.trim().to_owned()));
        let variables: BTreeMap<_, _> = trimmed.filter(|(_, value)| !value.is_empty()).collect_tree();
        let home_dir = variables.get("HOME").map(PathBuf::from);
        let environment = StaticEnv { home_dir, envs: variables.clone().into_iter().collect() };
        let context = Context::new().with_env(environment).with_file_read(Files);
        let name = variables.get("AWS_PROFILE").or(variables.get("AWS_DEFAULT_PROFILE"));
        let name = name.map_or("default", String::as_str).to_owned();
        let profile = load_section(&SharedConfig::new().with_profile(&name), &context)?;
        let settings = Self { variables, profile, context };
        // `reqsign` skips a file that it cannot read, which could select another server or identity.
        for (variable, default) in [CONFIG_FILE, CREDENTIALS_FILE] {
            let path = settings.path(settings.variable(variable).unwrap_or(default));
            match read_text(&path) {
                Ok(_) => {}
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                // A sandboxed service cannot enter its home directory.
                Err(_) if settings.variable(variable).is_none() && !path.exists() => {}
                Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
            }
        }
        if name != "default" && USUAL_SETTINGS.split(' ').all(|it| settings.profile.get(it).is_none()) {
            return Err(format!("the AWS profile {name} is in neither the config nor the credentials file"));
        }
        Ok(settings)
    }

    /// Reads the files again.
    pub(super) fn reload(&self) -> Result<Self, String> {
        Self::load(self.variables.clone())
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    pub(super) fn profile_name(&self) -> &str {
        self.profile.name()
    }

    pub(super) fn profile(&self, name: &str) -> Result<Profile, String> {
        load_section(&SharedConfig::new().with_profile(name), &self.context)
    }

    /// A setting of the selected profile.
    pub(super) fn of_profile(&self, name: &str) -> Option<&str> {
        setting(&self.profile, name)
    }

    /// A variable, or else a setting of the selected profile.
    pub(super) fn get(&self, variable: &str, setting: &str) -> Option<&str> {
        self.variable(variable).or(self.of_profile(setting))
    }

    /// Expands a leading `~`.
    pub(super) fn path(&self, text: &str) -> PathBuf {
        match (text.strip_prefix("~/"), self.variable("HOME")) {
            (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
            _ => text.into(),
        }
    }

    pub(super) fn region(&self) -> Result<String, String> {
        match self.variable("AWS_REGION").or(self.get("AWS_DEFAULT_REGION", "region")).unwrap_or("us-east-1")
        {
            region if Self::is_region(region) => Ok(region.to_owned()),
            other => Err(format!("the AWS region must be a name such as eu-west-1, not {other:?}")),
        }
    }

    /// Whether the text can be part of a host name and of a signature.
    pub(super) fn is_region(text: &str) -> bool {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    }

    pub(super) fn attempts_max(&self) -> Result<Option<u32>, String> {
        let parse = |text: &str| text.parse().ok().filter(|count| *count > 0);
        let invalid = || "AWS_MAX_ATTEMPTS must be a positive number".to_owned();
        self.get("AWS_MAX_ATTEMPTS", "max_attempts").map(|text| parse(text).ok_or_else(invalid)).transpose()
    }

    /// Returns the settings of `object_store` that make the server encrypt each upload. A KMS key implies `aws:kms`.
    pub(super) fn server_side_encryption(&self) -> Result<Vec<(&'static str, &str)>, String> {
        let key = self.variable("AWS_SSE_KMS_KEY_ID");
        let method = match (self.variable("AWS_SERVER_SIDE_ENCRYPTION"), key) {
            (None, None) => return Ok(Vec::new()),
            (None, Some(_)) => "aws:kms",
            (Some(method @ ("aws:kms" | "aws:kms:dsse")), _) | (Some(method @ "AES256"), None) => method,
            (Some("AES256"), Some(_)) => {
                return Err("with AWS_SSE_KMS_KEY_ID, AWS_SERVER_SIDE_ENCRYPTION must be aws:kms".to_owned());
            }
            (Some(other), _) => {
                return Err(format!(
                    "AWS_SERVER_SIDE_ENCRYPTION must be AES256, aws:kms or aws:kms:dsse, not {other:?}"
                ));
            }
        };
        Ok([("server_side_encryption", method)]
            .into_iter()
            .chain(key.map(|key| ("sse_kms_key_id", key)))
            .collect())
    }

    /// Returns the URL of a service, `s3` or `sts`, and whether that is Amazon's own.
    pub(super) fn endpoint(&self, service: &str, region: &str) -> Result<(Url, bool), String> {
        let nested = format!("{service}.endpoint_url");
        // `reqsign` returns only profiles. It looks one up in a credentials file by the section's full name.
        let config_file = self.variable(CONFIG_FILE.0).unwrap_or(CONFIG_FILE.1);
        let section = |name| {
            SharedConfig::new().with_credentials_file(config_file).with_profile(format!("services {name}"))
        };
        let services = self
            .of_profile("services")
            .map(|name| load_section(&section(name), &self.context))
            .transpose()?;
        let configured = self
            .variable(&format!("AWS_ENDPOINT_URL_{}", service.to_ascii_uppercase()))
            .or(self.variable("AWS_ENDPOINT_URL"))
            .or(services.as_ref().and_then(|services| setting(services, &nested)))
            .or(self.of_profile(&nested))
            .or(self.of_profile("endpoint_url"));
        let country = if region.starts_with("cn-") { ".cn" } else { "" };
        let amazon = format!("https://{service}.{region}.amazonaws.com{country}");
        let url = parse_url(configured.unwrap_or(&amazon), "the AWS endpoint")?;
        let is_amazon = url.as_str().trim_end_matches('/') == amazon;
        Ok((url, is_amazon))
    }
}

fn load_section(config: &SharedConfig, context: &Context) -> Result<Profile, String> {
    config.load(context).now_or_never().expect("`Files` never waits").map_err(|error| error.to_string())
}

/// A setting that is not empty. A nested setting has a name such as `s3.endpoint_url`.
pub(super) fn setting<'p>(profile: &'p Profile, name: &str) -> Option<&'p str> {
    let value = match name.split_once('.') {
        None => profile.get(name)?,
        Some((parent, child)) => {
            let mut nested = profile.get(parent)?.lines().filter_map(|line| line.split_once('='));
            nested.rfind(|(name, _)| name.trim() == child)?.1.trim()
        }
    };
    (!value.is_empty()).then_some(value)
}

/// Parses the URL of a server. `name` names the setting in the error.
pub(super) fn parse_url(text: &str, name: &str) -> Result<Url, String> {
    let is_valid = |url: &Url| {
        let has_user = !url.username().is_empty() || url.password().is_some();
        ["http", "https"].contains(&url.scheme()) && !has_user
    };
    let invalid =
        || format!("{name} must be a URL that starts with https:// or http://, without a user name");
    Url::parse(text).ok().filter(is_valid).ok_or_else(invalid)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::storage::tests::Scratch;

    /// Loads settings from these files and variables alone. The files last as long as the returned folder.
    pub(crate) fn settings(
        config: &str,
        credentials: &str,
        variables: &[(&str, &str)],
    ) -> Result<(Settings, Scratch), String> {
        let home = Scratch::new();
        std::fs::create_dir(home.join(".aws")).unwrap();
        home.file(".aws/config", config);
        home.file(".aws/credentials", credentials);
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Ok((
            Settings::load(variables.chain([("HOME".to_owned(), home.join("").display().to_string())]))?,
            home,
        ))
    }

    const CONFIG: &str = "\u{feff}[default]\r\nregion = eu-west-1 # Ireland\r\n\r\n\
                          [profile own]\n; endpoint_url = no\nservices = own\ns3 =\n  addressing_style = virtual\n\
                          Region=garage\n[services own]\ns3 =\n  endpoint_url = http://store.test:3900\n";

    #[test]
    fn variables_override_the_profile_unless_they_are_empty() {
        let place = |variables: &[(&str, &str)]| {
            let (settings, _home) = settings(CONFIG, "", variables)?;
            let region = settings.region()?;
            Ok::<_, String>(format!("{region} {}", settings.endpoint("s3", &region)?.0))
        };
        assert_eq!(place(&[("AWS_REGION", " ")]).unwrap(), "eu-west-1 https://s3.eu-west-1.amazonaws.com/");
        assert_eq!(place(&[("AWS_PROFILE", "own")]).unwrap(), "garage http://store.test:3900/");
        let overridden =
            [("AWS_PROFILE", "own"), ("AWS_REGION", "a"), ("AWS_ENDPOINT_URL", "https://b.test")];
        assert_eq!(place(&overridden).unwrap(), "a https://b.test/");
        for wrong in [("AWS_PROFILE", "other"), ("AWS_REGION", "a/b"), ("AWS_ENDPOINT_URL", "localhost:9000")]
        {
            assert!(place(&[wrong]).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn credentials_file_overrides_the_config_file() {
        let (settings, _home) =
            settings(CONFIG, "[own]\nregion = later\n", &[("AWS_PROFILE", "own")]).unwrap();
        assert_eq!(settings.region().unwrap(), "later");
        assert_eq!(settings.of_profile("s3.addressing_style"), Some("virtual"));
    }
}
