//! Finds AWS credentials where the AWS tools do, in this order: variables, web identity, the profile, the container's
//! role and the instance's role. They are fetched again every few minutes, so a long command outlives temporary
//! credentials, and notices a rewritten credentials file.
//!
//! `reqsign` fetches them. Its default chain is not used, because after an error it continues with another identity,
//! and it sends `AssumeRole` to Amazon even if another endpoint is configured.

use std::fmt;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use object_store::CredentialProvider;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::HttpRequestBody;
use reqsign_aws_core::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider, IMDSv2CredentialProvider,
    ProcessCredentialProvider,
};
use reqsign_core::{CommandExecute, CommandOutput, Context, Error, HttpSend, ProvideCredential};
use reqwest::Url;
use tokio::runtime::Runtime;

use super::http::{Http, causes, element, is_loopback};
use super::settings::{Settings, parse_url, setting};

/// Credentials are fetched again this long before they expire, or after this long if their expiry is unknown. An
/// instance gets new credentials at least five minutes before the old ones expire.
const REFRESH_MARGIN: Duration = Duration::from_mins(4);
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The longest chain of `source_profile` settings. A longer one is a cycle.
const PROFILES_MAX: usize = 8;

/// The addresses at which Amazon serves the credentials of ECS tasks, of EKS pods and of instances.
const ECS_HOST: &str = "169.254.170.2";
const EKS_HOSTS: [&str; 2] = ["169.254.170.23", "[fd00:ec2::23]"];
const INSTANCE_URL: &str = "http://169.254.169.254";

const SESSION_NAME: &str = "kritactl";

const NONE_FOUND: &str = "no AWS credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                          AWS_PROFILE, or give this machine a role";

/// The current credentials. [`Credentials::refresh`] must precede each request.
pub(super) struct Credentials {
    settings: Settings,
    current: Mutex<Option<Current>>,
}

struct Current {
    credential: Arc<AwsCredential>,
    origin: String,
    refresh_at: Instant,
}

impl Credentials {
    pub(super) fn new(settings: Settings) -> Self {
        Self { settings, current: Mutex::new(None) }
    }

    /// Fetches credentials if that is due. Fails only if there are none yet: older ones may still be valid, and the
    /// server reports it if they are not.
    pub(super) fn refresh(&self, runtime: &Runtime) -> Result<(), String> {
        let mut current = self.current();
        if current.as_ref().is_some_and(|current| Instant::now() < current.refresh_at) {
            return Ok(());
        }
        match (self.fetch(runtime), &mut *current) {
            (Ok(fetched), current) => *current = Some(fetched),
            (Err(_), Some(older)) => older.refresh_at = Instant::now() + REFRESH_INTERVAL_MIN,
            (Err(reason), None) => return Err(reason),
        }
        Ok(())
    }

    /// Makes the next refresh fetch credentials.
    pub(super) fn invalidate(&self) {
        if let Some(current) = &mut *self.current() {
            current.refresh_at = Instant::now();
        }
    }

    /// Where the current credentials are from, for messages.
    pub(super) fn origin(&self) -> String {
        self.current().as_ref().map(|current| current.origin.clone()).unwrap_or_default()
    }

    fn current(&self) -> MutexGuard<'_, Option<Current>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fetch(&self, runtime: &Runtime) -> Result<Current, String> {
        let settings = self.settings.reload()?;
        let (source, origin) = Source::choose(&settings)?;
        let fetched = runtime.block_on(source.fetch(&settings)).map_err(|reason| match source {
            Source::Instance(_) => format!("{NONE_FOUND} (the instance metadata service: {reason})"),
            Source::Keys(_)
            | Source::WebIdentity(_)
            | Source::Role { .. }
            | Source::Process(_)
            | Source::Container(_) => format!("cannot get credentials from {origin}: {reason}"),
        })?;
        let expiry = fetched.expires_in.map(|time| time.as_system_time());
        let usable_for = expiry.map_or(REFRESH_MARGIN, |expiry| {
            expiry.duration_since(SystemTime::now()).unwrap_or_default().saturating_sub(REFRESH_MARGIN)
        });
        let refresh_at = Instant::now() + usable_for.max(REFRESH_INTERVAL_MIN);
        Ok(Current { credential: Arc::new(for_signing(fetched)?), origin, refresh_at })
    }
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        Ok(self.current().as_ref().expect("a refresh precedes each request").credential.clone())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// How credentials are obtained.
enum Source {
    Keys(Credential),
    WebIdentity(AssumeRoleWithWebIdentityCredentialProvider),
    /// A role that the credentials of `base` assume, with these parameters of `AssumeRole`.
    Role {
        parameters: Vec<(&'static str, String)>,
        base: Box<Source>,
    },
    Process(String),
    Container(Url),
    Instance(Url),
}

impl Source {
    /// Chooses the source without contacting any. Also returns its description.
    fn choose(settings: &Settings) -> Result<(Self, String), String> {
        let variable = |name| settings.variable(name);
        let profile = settings.profile_name();
        if let Some(keys) = Self::of_variables(settings)? {
            Ok((keys, "AWS_ACCESS_KEY_ID".to_owned()))
        } else if let (Some(file), Some(arn)) =
            (variable("AWS_WEB_IDENTITY_TOKEN_FILE"), variable("AWS_ROLE_ARN"))
        {
            let source = Self::of_web_identity(settings, arn, file, variable("AWS_ROLE_SESSION_NAME"));
            Ok((source, format!("the role {arn}")))
        } else if let Some(source) = Self::of_profile(settings, profile, PROFILES_MAX)? {
            Ok((source, format!("the AWS profile {profile}")))
        } else if let Some(container) = Self::of_container(settings)? {
            Ok((container, "the container's role".to_owned()))
        } else {
            Ok((Self::of_instance(settings)?.ok_or(NONE_FOUND)?, "the instance's role".to_owned()))
        }
    }

    /// Returns `None` if both the ID and the secret are missing.
    fn of_keys([id, secret, token]: [Option<&str>; 3]) -> Result<Option<Self>, String> {
        match (id, secret) {
            (Some(id), Some(secret)) => Ok(Some(Self::Keys(credential(id, secret, token)))),
            (None, None) => Ok(None),
            _ => Err("the AWS access key ID and its secret access key must both be set".to_owned()),
        }
    }

    fn of_variables(settings: &Settings) -> Result<Option<Self>, String> {
        Self::of_keys(
            ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]
                .map(|it| settings.variable(it)),
        )
    }

    fn of_web_identity(settings: &Settings, arn: &str, file: &str, session: Option<&str>) -> Self {
        let provider =
            AssumeRoleWithWebIdentityCredentialProvider::with_config(arn.to_owned(), settings.path(file));
        Self::WebIdentity(provider.with_role_session_name(session.unwrap_or(SESSION_NAME).to_owned()))
    }

    fn of_profile(settings: &Settings, name: &str, profiles_left: usize) -> Result<Option<Self>, String> {
        let profile = settings.profile(name)?;
        let get = |name: &str| setting(&profile, name);
        let keys =
            Self::of_keys(["aws_access_key_id", "aws_secret_access_key", "aws_session_token"].map(get))?;
        let own = keys.or(get("credential_process").map(|line| Self::Process(line.to_owned())));
        let is_interactive = get("role_arn").is_some() && get("mfa_serial").is_some()
            || own.is_none()
                && get("sso_session").or(get("sso_start_url")).or(get("login_session")).is_some();
        if is_interactive {
            return Err(format!(
                "the AWS profile {name} needs a sign-in; use another profile with `credential_process = aws configure \
                 export-credentials --profile {name}`"
            ));
        }
        let Some(arn) = get("role_arn") else { return Ok(own) };
        let session = get("role_session_name");
        let base = match (get("web_identity_token_file"), get("source_profile"), get("credential_source")) {
            (Some(file), ..) => return Ok(Some(Self::of_web_identity(settings, arn, file, session))),
            (_, Some(source), _) if source == name => own,
            (_, Some(source), _) if profiles_left > 0 => {
                Self::of_profile(settings, source, profiles_left - 1)?
            }
            (.., Some("Environment")) => Self::of_variables(settings)?,
            (.., Some("EcsContainer")) => Self::of_container(settings)?,
            (.., Some("Ec2InstanceMetadata")) => Self::of_instance(settings)?,
            _ => None,
        };
        let base = base.ok_or_else(|| {
            format!(
                "the AWS profile {name} has a role_arn, but no source_profile or credential_source that works"
            )
        })?;
        let mut parameters = vec![
            ("RoleArn", arn.to_owned()),
            ("RoleSessionName", session.unwrap_or(SESSION_NAME).to_owned()),
        ];
        parameters.extend(get("external_id").map(|id| ("ExternalId", id.to_owned())));
        Ok(Some(Self::Role { parameters, base: Box::new(base) }))
    }

    fn of_container(settings: &Settings) -> Result<Option<Self>, String> {
        const FULL: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
        let relative = settings.variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let relative = relative.map(|path| format!("http://{ECS_HOST}/{}", path.trim_start_matches('/')));
        let Some(url) = relative.as_deref().or(settings.variable(FULL)) else { return Ok(None) };
        let url = parse_url(url, FULL)?;
        let is_amazons = url.host_str().is_some_and(|host| host == ECS_HOST || EKS_HOSTS.contains(&host));
        match url.scheme() == "https" || is_loopback(&url) || is_amazons {
            true => Ok(Some(Self::Container(url))),
            false => Err(format!("{FULL} must use https, unless it names this machine")),
        }
    }

    fn of_instance(settings: &Settings) -> Result<Option<Self>, String> {
        const ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
        if settings
            .variable("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|text| text.eq_ignore_ascii_case("true"))
        {
            return Ok(None);
        }
        let url = settings.get(ENDPOINT, "ec2_metadata_service_endpoint").unwrap_or(INSTANCE_URL);
        Ok(Some(Self::Instance(parse_url(url, ENDPOINT)?)))
    }

    async fn fetch(&self, settings: &Settings) -> Result<Credential, String> {
        let context = settings.context.clone();
        match self {
            Self::Keys(keys) => Ok(keys.clone()),
            Self::WebIdentity(provider) => {
                let (url, _) = settings.endpoint("sts", &settings.region()?)?;
                let context = context.with_http_send(Http::new(&url, settings)?);
                ask(provider.clone().with_sts_endpoint(url), context).await
            }
            Self::Role { parameters, base } => {
                assume_role(parameters, &for_signing(Box::pin(base.fetch(settings)).await?)?, settings).await
            }
            Self::Process(line) => {
                ask(
                    ProcessCredentialProvider::new().with_command(line),
                    context.with_command_execute(Processes),
                )
                .await
            }
            Self::Container(url) => {
                let provider = ECSCredentialProvider::new().with_endpoint(url.as_str());
                ask(provider, context.with_http_send(Http::for_metadata(url, settings)?)).await
            }
            Self::Instance(url) => {
                let provider =
                    IMDSv2CredentialProvider::new().with_endpoint(url.as_str().trim_end_matches('/'));
                ask(provider, context.with_http_send(Http::for_metadata(url, settings)?)).await
            }
        }
    }
}

async fn ask(
    provider: impl ProvideCredential<Credential = Credential>,
    context: Context,
) -> Result<Credential, String> {
    // The other causes come from parsers, whose messages could quote a secret.
    let reason =
        |error: Error| causes(&error).filter(|it| it.is::<Error>()).last().unwrap_or(&error).to_string();
    provider.provide_credential(&context).await.map_err(reason)?.ok_or_else(|| "it has none".to_owned())
}

async fn assume_role(
    parameters: &[(&str, String)],
    base: &AwsCredential,
    settings: &Settings,
) -> Result<Credential, String> {
    let region = settings.region()?;
    let (url, _) = settings.endpoint("sts", &region)?;
    // A form is encoded like a query.
    let mut form = url.clone();
    form.set_query(Some("Action=AssumeRole&Version=2011-06-15"));
    form.query_pairs_mut().extend_pairs(parameters);
    let body = HttpRequestBody::from(form.query().unwrap_or_default().to_owned());
    let request =
        http::Request::post(url.as_str()).header("content-type", "application/x-www-form-urlencoded");
    let mut request = request.body(body).map_err(|error| error.to_string())?;
    AwsAuthorizer::new(base, "sts", &region)
        .try_authorize(&mut request, None)
        .map_err(|error| error.to_string())?;
    let response = Http::new(&url, settings)?.send(request).await.map_err(|fault| fault.to_string())?;
    let body = response.into_body().bytes().await.map_err(|error| error.to_string())?;
    let xml = String::from_utf8_lossy(&body);
    let [Some(id), Some(secret), token, expiration] =
        ["AccessKeyId", "SecretAccessKey", "SessionToken", "Expiration"].map(|name| element(&xml, name))
    else {
        return Err("the response of STS has no credentials".to_owned());
    };
    Ok(Credential {
        expires_in: expiration.and_then(|time| time.parse().ok()),
        ..credential(id, secret, token)
    })
}

fn credential(id: &str, secret: &str, token: Option<&str>) -> Credential {
    let session_token = token.map(str::to_owned);
    Credential {
        access_key_id: id.to_owned(),
        secret_access_key: secret.to_owned(),
        session_token,
        expires_in: None,
    }
}

fn for_signing(found: Credential) -> Result<AwsCredential, String> {
    let token = found.session_token.filter(|token| !token.is_empty());
    // The signer puts these into headers, and panics on other characters.
    if !token.iter().chain([&found.access_key_id]).all(|text| text.chars().all(|c| c.is_ascii_graphic())) {
        return Err("the AWS access key ID and the session token must be ASCII without spaces".to_owned());
    }
    Ok(AwsCredential { key_id: found.access_key_id, secret_key: found.secret_access_key, token })
}

impl HttpSend for Http {
    async fn http_send(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>, Error> {
        let response = self.send(request.map(HttpRequestBody::from)).await;
        let (head, body) = response.map_err(|fault| Error::unexpected(fault.to_string()))?.into_parts();
        let body = body.bytes().await.map_err(|error| Error::unexpected(error.to_string()))?;
        Ok(http::Response::from_parts(head, body))
    }
}

/// Runs a `credential_process`, which may prompt the user on stderr.
#[derive(Debug)]
struct Processes;

impl CommandExecute for Processes {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        arguments: &'a [&'a str],
    ) -> Result<CommandOutput, Error> {
        let output = Command::new(program).args(arguments).stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| Error::unexpected(format!("cannot run {program}: {error}")))?;
        Ok(CommandOutput {
            status: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::tests::settings;
    use super::*;

    const KEYS: &str = "[default]\naws_access_key_id = id\naws_secret_access_key = secret\n";

    /// Returns the description of the chosen source, or the error. Nothing is contacted.
    fn chosen(config: &str, variables: &[(&str, &str)]) -> String {
        let variables = [variables, &[("AWS_EC2_METADATA_DISABLED", "true")]].concat();
        let (settings, _home) = settings(config, "", &variables).unwrap();
        Source::choose(&settings).map_or_else(|error| error, |(_, origin)| origin)
    }

    #[test]
    fn sources_are_tried_in_the_order_of_the_aws_tools() {
        let all = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "token"),
            ("AWS_ROLE_ARN", "r"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1/role"),
        ];
        assert_eq!(chosen(KEYS, &all), "AWS_ACCESS_KEY_ID");
        assert_eq!(chosen(KEYS, &all[2..]), "the role r");
        assert_eq!(chosen(KEYS, &all[4..]), "the AWS profile default");
        assert_eq!(chosen("", &all[4..]), "the container's role");
        assert_eq!(chosen("", &[("AWS_ACCESS_KEY_ID", "")]), NONE_FOUND);
    }

    #[test]
    fn incomplete_settings_are_errors_and_not_skipped() {
        assert!(chosen(KEYS, &[("AWS_ACCESS_KEY_ID", "id")]).contains("must both be set"));
        assert!(chosen("[default]\nsso_session = work\n", &[]).contains("export-credentials"));
        let cycle = "[default]\nrole_arn = a\nsource_profile = b\n\
                     [profile b]\nrole_arn = b\nsource_profile = default\n";
        assert!(chosen(cycle, &[]).contains("no source_profile"));
    }
}
