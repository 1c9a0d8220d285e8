//! Finds AWS credentials where the AWS tools do, in this order: variables, web identity, the profile, the container's
//! role and the instance's role. They are fetched again every few minutes, so a long command outlives temporary
//! credentials, and notices a rewritten credentials file.

use std::fmt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpRequestBody};
use object_store::{CredentialProvider, HeaderValue};
use reqwest::{Method, Url};
use serde::Deserialize;
use tokio::runtime::Runtime;

use super::super::read_text;
use super::http::{Http, element, is_loopback, no_retries, root_cause};
use super::settings::{Settings, parse_url};

/// Credentials are fetched again this long before they expire, or after this long if their expiry is unknown. An
/// instance gets new credentials at least five minutes before the old ones expire.
const REFRESH_MARGIN: Duration = Duration::from_secs(4 * 60);
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The longest chain of `source_profile` settings. A longer one is a cycle.
const PROFILES_MAX: usize = 8;

/// The addresses at which Amazon serves the credentials of ECS tasks, of EKS pods and of instances.
const ECS_HOST: &str = "169.254.170.2";
const EKS_HOSTS: [&str; 2] = ["169.254.170.23", "[fd00:ec2::23]"];
const INSTANCE_URL: &str = "http://169.254.169.254";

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
        let fetched = source.fetch(&settings, runtime).map_err(|reason| match source {
            Source::Instance(_) => format!("{NONE_FOUND} (the instance metadata service: {reason})"),
            Source::Keys(_) | Source::Role { .. } | Source::Process(_) | Source::Container(_) => {
                format!("cannot get credentials from {origin}: {reason}")
            }
        })?;
        let expiry = fetched.expiration.as_deref().and_then(|time| humantime::parse_rfc3339(time).ok());
        let usable_for = expiry.map_or(REFRESH_MARGIN, |expiry| {
            expiry.duration_since(SystemTime::now()).unwrap_or_default().saturating_sub(REFRESH_MARGIN)
        });
        let refresh_at = Instant::now() + usable_for.max(REFRESH_INTERVAL_MIN);
        Ok(Current { credential: Arc::new(fetched.into()), origin, refresh_at })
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

/// Credentials in the JSON format of a container's service and of a `credential_process`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AccessKey {
    access_key_id: String,
    secret_access_key: String,
    #[serde(alias = "Token")]
    session_token: Option<String>,
    expiration: Option<String>,
}

impl AccessKey {
    fn new(id: &str, secret: &str, token: Option<&str>) -> Self {
        let session_token = token.map(str::to_owned);
        Self {
            access_key_id: id.to_owned(),
            secret_access_key: secret.to_owned(),
            session_token,
            expiration: None,
        }
    }

    /// Returns `None` if both the ID and the secret are missing.
    fn of_parts(id: Option<&str>, secret: Option<&str>, token: Option<&str>) -> Result<Option<Self>, String> {
        match (id, secret) {
            (Some(id), Some(secret)) => Ok(Some(Self::new(id, secret, token))),
            (None, None) => Ok(None),
            (Some(_), None) => {
                Err("the AWS access key ID is set, but its secret access key is not".to_owned())
            }
            (None, Some(_)) => {
                Err("the AWS secret access key is set, but its access key ID is not".to_owned())
            }
        }
    }

    fn of_json(json: &[u8]) -> Result<Self, String> {
        // The parser's message could quote a secret.
        serde_json::from_slice(json)
            .map_err(|_| "it must return JSON with AccessKeyId and SecretAccessKey".to_owned())
    }
}

impl From<AccessKey> for AwsCredential {
    fn from(key: AccessKey) -> Self {
        let token = key.session_token.filter(|token| !token.is_empty());
        Self { key_id: key.access_key_id, secret_key: key.secret_access_key, token }
    }
}

/// How credentials are obtained.
enum Source {
    Keys(AccessKey),
    /// A role that is assumed through STS.
    Role {
        arn: String,
        session: Option<String>,
        external_id: Option<String>,
        proof: Proof,
    },
    Process(String),
    Container(Url),
    Instance(Url),
}

/// What entitles the caller to a role.
enum Proof {
    WebIdentity(PathBuf),
    Credentials(Box<Source>),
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
            let session = variable("AWS_ROLE_SESSION_NAME").map(str::to_owned);
            let proof = Proof::WebIdentity(settings.path(file));
            Ok((
                Self::Role { arn: arn.to_owned(), session, external_id: None, proof },
                format!("the role {arn}"),
            ))
        } else if let Some(source) = Self::of_profile(settings, profile, PROFILES_MAX)? {
            Ok((source, format!("the AWS profile {profile}")))
        } else if let Some(container) = Self::of_container(settings)? {
            Ok((container, "the container's role".to_owned()))
        } else {
            Ok((Self::of_instance(settings)?.ok_or(NONE_FOUND)?, "the instance's role".to_owned()))
        }
    }

    fn of_variables(settings: &Settings) -> Result<Option<Self>, String> {
        let [id, secret, token] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]
            .map(|name| settings.variable(name));
        Ok(AccessKey::of_parts(id, secret, token)?.map(Self::Keys))
    }

    fn of_profile(settings: &Settings, name: &str, profiles_left: usize) -> Result<Option<Self>, String> {
        let get = |setting: &str| settings.profile(name)?.get(setting).map(String::as_str);
        let keys = AccessKey::of_parts(
            get("aws_access_key_id"),
            get("aws_secret_access_key"),
            get("aws_session_token"),
        );
        let own =
            keys?.map(Self::Keys).or(get("credential_process").map(|line| Self::Process(line.to_owned())));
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
        let base = |source: Option<Self>| source.map(|source| Proof::Credentials(Box::new(source)));
        let proof = match (get("web_identity_token_file"), get("source_profile"), get("credential_source")) {
            (Some(file), ..) => Some(Proof::WebIdentity(settings.path(file))),
            (_, Some(source), _) if source == name => base(own),
            (_, Some(source), _) if profiles_left > 0 => {
                base(Self::of_profile(settings, source, profiles_left - 1)?)
            }
            (.., Some("Environment")) => base(Self::of_variables(settings)?),
            (.., Some("EcsContainer")) => base(Self::of_container(settings)?),
            (.., Some("Ec2InstanceMetadata")) => base(Self::of_instance(settings)?),
            _ => None,
        };
        let proof = proof.ok_or_else(|| {
            format!(
                "the AWS profile {name} has a role_arn, but no source_profile or credential_source that works"
            )
        })?;
        let [session, external_id] =
            ["role_session_name", "external_id"].map(|name| get(name).map(str::to_owned));
        Ok(Some(Self::Role { arn: arn.to_owned(), session, external_id, proof }))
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

    fn fetch(&self, settings: &Settings, runtime: &Runtime) -> Result<AccessKey, String> {
        let key = match self {
            Self::Keys(key) => key.clone(),
            Self::Role { arn, session, external_id, proof } => {
                let mut form =
                    vec![("RoleArn", &**arn), ("RoleSessionName", session.as_deref().unwrap_or("kritactl"))];
                form.extend(external_id.as_deref().map(|id| ("ExternalId", id)));
                assume_role(&form, proof, settings, runtime)?
            }
            Self::Process(line) => run_process(line)?,
            Self::Container(url) => ask_container(url, settings, runtime)?,
            Self::Instance(url) => ask_instance(url, settings, runtime)?,
        };
        // The signer puts these into headers, and panics on other characters.
        let is_printable = |text: &String| text.chars().all(|c| c.is_ascii_graphic());
        match is_printable(&key.access_key_id) && key.session_token.iter().all(is_printable) {
            true => Ok(key),
            false => Err("the access key ID and the session token must be ASCII without spaces".to_owned()),
        }
    }
}

fn assume_role(
    form: &[(&str, &str)],
    proof: &Proof,
    settings: &Settings,
    runtime: &Runtime,
) -> Result<AccessKey, String> {
    let region = settings.region()?;
    let (url, _) = settings.endpoint("sts", &region)?;
    let request_with = |more: &[(&str, &str)]| {
        // A form is encoded like a query.
        let mut encoder = url.clone();
        encoder
            .query_pairs_mut()
            .clear()
            .append_pair("Version", "2011-06-15")
            .extend_pairs(more.iter().chain(form));
        let mut request = request(Method::POST, &url, encoder.query().unwrap_or_default().to_owned().into())?;
        request
            .headers_mut()
            .insert("content-type", HeaderValue::from_static("application/x-www-form-urlencoded"));
        Ok::<_, String>(request)
    };
    let request = match proof {
        Proof::WebIdentity(file) => request_with(&[
            ("Action", "AssumeRoleWithWebIdentity"),
            ("WebIdentityToken", &read_token(file)?),
        ])?,
        Proof::Credentials(source) => {
            let mut request = request_with(&[("Action", "AssumeRole")])?;
            let credential = source.fetch(settings, runtime)?.into();
            let signed = AwsAuthorizer::new(&credential, "sts", &region).try_authorize(&mut request, None);
            signed.map(|()| request).map_err(|error| error.to_string())?
        }
    };
    let xml = response_to(request, &Http::new(&url, settings)?, runtime)?;
    let [id, secret, token, expiration] =
        ["AccessKeyId", "SecretAccessKey", "SessionToken", "Expiration"].map(|name| element(&xml, name));
    let key = AccessKey::of_parts(id, secret, token)?.ok_or("the response of STS has no credentials")?;
    Ok(AccessKey { expiration: expiration.map(str::to_owned), ..key })
}

fn run_process(line: &str) -> Result<AccessKey, String> {
    let words = shlex::split(line).unwrap_or_default();
    let (program, arguments) = words.split_first().ok_or("its credential_process must be a command line")?;
    let output = Command::new(program).args(arguments).stderr(Stdio::inherit()).output();
    match output.map_err(|error| format!("cannot run {program}: {error}"))? {
        output if output.status.success() => AccessKey::of_json(&output.stdout),
        output => Err(format!("{program} ended with {}", output.status)),
    }
}

fn ask_container(url: &Url, settings: &Settings, runtime: &Runtime) -> Result<AccessKey, String> {
    let mut request = request(Method::GET, url, HttpRequestBody::empty())?;
    let file = settings.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
    let from_file = file.map(|file| read_token(&settings.path(file))).transpose()?;
    if let Some(token) = from_file.as_deref().or(settings.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN")) {
        let token =
            HeaderValue::from_str(token).map_err(|_| "its authorization token must be one line of text")?;
        request.headers_mut().insert("authorization", token);
    }
    AccessKey::of_json(response_to(request, &Http::for_metadata(url, settings)?, runtime)?.as_bytes())
}

fn ask_instance(url: &Url, settings: &Settings, runtime: &Runtime) -> Result<AccessKey, String> {
    // `object_store` offers its client of the metadata service only as part of a bucket's client.
    let store = AmazonS3Builder::new()
        .with_bucket_name("unused")
        .with_metadata_endpoint(url.as_str().trim_end_matches('/'))
        .with_http_connector(Http::for_metadata(url, settings)?)
        .with_retry(no_retries())
        .build();
    let found = store.and_then(|store| runtime.block_on(store.credentials().get_credential()));
    let found = found.map_err(|error| root_cause(&error))?;
    Ok(AccessKey::new(&found.key_id, &found.secret_key, found.token.as_deref()))
}

fn request(method: Method, url: &Url, body: HttpRequestBody) -> Result<HttpRequest, String> {
    let mut request = HttpRequest::new(body);
    *request.method_mut() = method;
    *request.uri_mut() = url.as_str().parse().map_err(|_| format!("{url} is no valid URL"))?;
    Ok(request)
}

fn response_to(request: HttpRequest, http: &Http, runtime: &Runtime) -> Result<String, String> {
    let response = runtime.block_on(http.send(request)).map_err(|fault| fault.to_string())?;
    let body = runtime.block_on(response.into_body().bytes()).map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

fn read_token(file: &std::path::Path) -> Result<String, String> {
    let text = read_text(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::settings::tests::settings;
    use super::*;

    const KEYS: &str = "[default]\naws_access_key_id = id\naws_secret_access_key = secret\n";

    /// Returns the description of the chosen source, or the error. Nothing is contacted.
    fn chosen(config: &str, variables: &[(&str, &str)]) -> String {
        let variables = [variables, &[("AWS_EC2_METADATA_DISABLED", "true")]].concat();
        Source::choose(&settings(config, "", &variables).unwrap())
            .map_or_else(|error| error, |(_, origin)| origin)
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
        assert!(chosen(KEYS, &[("AWS_ACCESS_KEY_ID", "id")]).contains("its secret access key is not"));
        assert!(chosen("[default]\nsso_session = work\n", &[]).contains("export-credentials"));
        let cycle = "[default]\nrole_arn = a\nsource_profile = b\n\
                     [profile b]\nrole_arn = b\nsource_profile = default\n";
        assert!(chosen(cycle, &[]).contains("no source_profile"));
    }
}
