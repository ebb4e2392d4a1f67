//! Asks the sources of credentials in the order of the AWS command line: the environment, the profile, the
//! container and the instance. A profile's keys for Velo's own endpoint come last.
//!
//! `reqsign` speaks to the services. Its own chain is not used, because it continues with the next identity
//! when a source fails, and cannot assume a role with the credentials of a process, a container or an instance.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use object_store::aws::AwsCredential;
use reqsign_aws_v4::{
    AssumeRoleCredentialProvider, AssumeRoleWithWebIdentityCredentialProvider, Credential,
    ECSCredentialProvider, IMDSv2CredentialProvider, Profile, RequestSigner, SSOCredentialProvider,
    StaticCredentialProvider,
};
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, ProvideCredential, Signer, StaticEnv};

use super::audience::Audiences;
use super::error::CredentialError;
use super::host::Http;
use super::process;
use super::profile::{SharedFiles, setting};

/// Timeout for connecting to the instance metadata service, which does not exist outside a cloud.
const METADATA_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which keys for Velo's endpoint are used before the node looks for a role again.
const LAST_RESORT_LIFE: Duration = Duration::from_secs(120);
/// Maximum number of roles in a chain of `source_profile`.
const MAX_ROLES: usize = 8;
/// The default name of a role's session.
const SESSION_NAME: &str = "velo";
/// The default for a web identity in the environment. Trust policies may test for it, so it cannot change.
const WEB_IDENTITY_SESSION_NAME: &str = "WebIdentitySession";

/// A credential, and the end of its validity.
#[derive(Clone)]
pub(super) struct Keys {
    pub(super) credential: Arc<AwsCredential>,
    pub(super) expires_at: Option<SystemTime>,
}

/// The result of one source: `None` if it is not configured.
type Found = Result<Option<Credential>, CredentialError>;

/// The sources of this process.
pub(super) struct Sources {
    files: SharedFiles,
    /// The region of STS.
    region: String,
    audiences: Audiences,
    /// Holds the tokens that it has refreshed.
    sso: SSOCredentialProvider,
    metadata_context: Context,
    /// Whether the instance has ever provided credentials.
    has_instance_role: AtomicBool,
}

impl Sources {
    pub(super) fn new(files: SharedFiles, region: String, audiences: Audiences) -> Self {
        let mut sso = SSOCredentialProvider::new();
        if let Some(endpoint) = files.context.env_var("AWS_ENDPOINT_URL_SSO") {
            sso = sso.with_endpoint(format!("{}/federation/credentials", endpoint.trim_end_matches('/')));
        }
        let metadata_context = files.context.clone().with_http_send(Http::new(METADATA_CONNECT_TIMEOUT));
        Self { files, region, audiences, sso, metadata_context, has_instance_role: AtomicBool::new(false) }
    }

    /// Returns the credentials of the first source that is configured, or its failure.
    pub(super) async fn load(&self) -> Result<Keys, CredentialError> {
        let found = self.first().await?;
        let credential = AwsCredential {
            key_id: found.access_key_id,
            secret_key: found.secret_access_key,
            token: found.session_token.filter(|token| !token.is_empty()),
        };
        // The signer panics on a value that does not fit into a header.
        if credential.token.iter().chain([&credential.key_id]).any(|text| text.contains(char::is_control)) {
            return Err(CredentialError::Malformed);
        }
        let expires_at = found.expires_in.map(|time| time.as_system_time());
        Ok(Keys { credential: Arc::new(credential), expires_at })
    }

    async fn first(&self) -> Result<Credential, CredentialError> {
        if self.files.is_exclusive {
            let profile = self.files.profile(&self.files.selected)?;
            let problem = "does not exist or has no credentials; check its name in origin.buckets";
            return self
                .profile(&profile, 0)
                .await?
                .ok_or_else(|| self.files.blame_unreadable(invalid(&profile, problem)));
        }
        if let Some(credential) = self.environment()? {
            return Ok(credential);
        }
        let profile = self.files.profile(&self.files.selected)?;
        if !assumes_role(&profile)
            && let Some(credential) = self.web_identity_of_environment().await?
        {
            return Ok(credential);
        }
        let endpoint = self.files.service_settings().endpoint;
        let is_for_velo =
            |keys: &Credential| self.audiences.is_for_velo(&keys.access_key_id, endpoint.as_deref());
        let last_resort = match self.profile(&profile, 0).await? {
            Some(credential) if !is_for_velo(&credential) => return Ok(credential),
            // The instance's service may have failed only this once.
            found => {
                found.map(|keys| Credential { expires_in: Some(Timestamp::now() + LAST_RESORT_LIFE), ..keys })
            }
        };
        if let Some(credential) = self.container().await? {
            return Ok(credential);
        }
        let of_instance = self.instance(&profile).await;
        let had_role = self.has_instance_role.fetch_or(of_instance.is_ok(), Relaxed);
        of_instance.or_else(|error| {
            last_resort.filter(|_| !had_role).ok_or_else(|| self.files.blame_unreadable(error))
        })
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.files.context.env_var(name)
    }

    fn environment(&self) -> Found {
        static_keys(
            self.variable("AWS_ACCESS_KEY_ID"),
            self.variable("AWS_SECRET_ACCESS_KEY"),
            self.variable("AWS_SESSION_TOKEN").or_else(|| self.variable("AWS_TOKEN")),
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        )
    }

    async fn web_identity_of_environment(&self) -> Found {
        let Some(role) = self.variable("AWS_ROLE_ARN") else { return Ok(None) };
        let Some(token_file) = self.variable("AWS_WEB_IDENTITY_TOKEN_FILE") else { return Ok(None) };
        let session = self.variable("AWS_ROLE_SESSION_NAME");
        // Nodes use AWS_ENDPOINT_URL for S3 alone, so it must not receive the token.
        let envs =
            self.files.context.env_vars().into_iter().filter(|(name, _)| name == "AWS_ENDPOINT_URL_STS");
        let context = self.files.context.clone().with_env(StaticEnv { home_dir: None, envs: envs.collect() });
        self.web_identity(
            &context,
            &role,
            &token_file,
            session.as_deref().unwrap_or(WEB_IDENTITY_SESSION_NAME),
        )
        .await
    }

    async fn web_identity(&self, context: &Context, role: &str, token_file: &str, session: &str) -> Found {
        let provider =
            AssumeRoleWithWebIdentityCredentialProvider::with_config(role.into(), token_file.into())
                .with_role_session_name(session.to_owned())
                .with_region(self.region.clone())
                .with_regional_sts_endpoint();
        provider.provide_credential(context).await.map_err(|error| {
            let remedy = "check the token file and the role's trust policy";
            CredentialError::of_step(format!("assuming {role} with a web identity"), &error, remedy)
        })
    }

    /// Resolves a profile. `depth` roles depend on it.
    async fn profile(&self, profile: &Profile, depth: usize) -> Found {
        // The keys of a source come before its own role, so a profile can be its own source.
        if depth > 0
            && let Some(credential) = profile_keys(profile)?
        {
            return Ok(Some(credential));
        }
        let context = &self.files.context;
        if let Some(role) = setting(profile, "role_arn") {
            let session = setting(profile, "role_session_name").unwrap_or(SESSION_NAME);
            return match setting(profile, "web_identity_token_file") {
                Some(token_file) => self.web_identity(context, role, token_file, session).await,
                None => self.assume_role(profile, role, session, depth).await,
            };
        }
        if setting(profile, "sso_account_id").is_some() {
            let provider = self.sso.clone().with_profile(profile.name());
            return provider.provide_credential(context).await.map_err(|error| {
                let step = format!("the single sign-on of its profile `{}`", profile.name());
                CredentialError::of_step(step, &error, "log in as the node's user")
            });
        }
        if let Some(credential) = profile_keys(profile)? {
            return Ok(Some(credential));
        }
        if let Some(command_line) = setting(profile, "credential_process") {
            let failed = |problem| CredentialError::Process { profile: profile.name().to_owned(), problem };
            return process::run(command_line).await.map(Some).map_err(failed);
        }
        if setting(profile, "login_session").is_some() {
            let problem = "is from `aws login`; select another one whose credential_process runs \
                           `aws configure export-credentials --profile NAME`";
            return Err(invalid(profile, problem));
        }
        Ok(None)
    }

    async fn assume_role(&self, profile: &Profile, role: &str, session: &str, depth: usize) -> Found {
        if setting(profile, "mfa_serial").is_some() {
            return Err(invalid(
                profile,
                "has mfa_serial, but a node cannot ask for a code; use credential_process",
            ));
        }
        let source = self.source_of_role(profile, depth).await?;
        let mut keys = StaticCredentialProvider::new(&source.access_key_id, &source.secret_access_key);
        if let Some(token) = &source.session_token {
            keys = keys.with_session_token(token);
        }
        let context = &self.files.context;
        let signer = Signer::new(context.clone(), keys, RequestSigner::new("sts", &self.region));
        let mut provider = AssumeRoleCredentialProvider::new(role.to_owned(), signer)
            .with_role_session_name(session.to_owned())
            .with_region(self.region.clone())
            .with_regional_sts_endpoint();
        if let Some(id) = setting(profile, "external_id") {
            provider = provider.with_external_id(id.to_owned());
        }
        if let Some(duration_s) = setting(profile, "duration_seconds") {
            let not_a_number = |_| invalid(profile, "needs a number in duration_seconds");
            provider = provider.with_duration_seconds(duration_s.parse().map_err(not_a_number)?);
        }
        provider.provide_credential(context).await.map_err(|error| {
            let remedy = "check the role's trust policy, and that the node reaches STS";
            CredentialError::of_step(format!("assuming {role}"), &error, remedy)
        })
    }

    async fn source_of_role(&self, profile: &Profile, depth: usize) -> Result<Credential, CredentialError> {
        if depth == MAX_ROLES {
            return Err(invalid(
                profile,
                "is in a cycle of source_profile; end the chain at a profile with keys",
            ));
        }
        let found = match (setting(profile, "source_profile"), setting(profile, "credential_source")) {
            (Some(name), None) => {
                let source = self.files.profile(name)?;
                Box::pin(self.profile(&source, depth + 1)).await?
            }
            (None, Some("Environment")) => self.environment()?,
            (None, Some("EcsContainer")) => self.container().await?,
            (None, Some("Ec2InstanceMetadata")) => Some(self.instance(profile).await?),
            _ => {
                let problem = "needs either source_profile, or Environment, EcsContainer or Ec2InstanceMetadata \
                               as credential_source";
                return Err(invalid(profile, problem));
            }
        };
        found.ok_or_else(|| {
            invalid(profile, "has a source without credentials; check the source's name and keys")
        })
    }

    async fn container(&self) -> Found {
        // `reqsign` would prefer the other variable of each pair.
        let mut provider = ECSCredentialProvider::new();
        if let Some(path) = self.variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
            provider = provider.with_relative_uri(path);
        }
        if let Some(token_file) = self.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            provider = provider.with_auth_token_file(token_file);
        }
        provider.provide_credential(&self.files.context).await.map_err(|error| {
            CredentialError::of_step(
                "asking the container's agent",
                &error,
                "check the role of the task or pod",
            )
        })
    }

    async fn instance(&self, profile: &Profile) -> Result<Credential, CredentialError> {
        let mut provider = IMDSv2CredentialProvider::new();
        let endpoint = self.variable("AWS_METADATA_ENDPOINT");
        if let Some(endpoint) =
            endpoint.or_else(|| self.files.option(profile, "ec2_metadata_service_endpoint"))
        {
            provider = provider.with_endpoint(endpoint.trim_end_matches('/'));
        }
        if !self.files.is_enabled(profile, "ec2_metadata_v1_disabled") {
            provider = provider.with_imdsv1_fallback();
        }
        match provider.provide_credential(&self.metadata_context).await {
            Ok(Some(credential)) => Ok(credential),
            Ok(None) => Err(CredentialError::Missing(profile.name().to_owned())),
            Err(error) => Err(CredentialError::of_instance(profile.name(), &error)),
        }
    }
}

/// Whether a profile assumes a role with other credentials.
fn assumes_role(profile: &Profile) -> bool {
    setting(profile, "role_arn").is_some() && setting(profile, "web_identity_token_file").is_none()
}

fn profile_keys(profile: &Profile) -> Found {
    let value = |key| setting(profile, key).map(str::to_owned);
    static_keys(
        value("aws_access_key_id"),
        value("aws_secret_access_key"),
        value("aws_session_token").or_else(|| value("aws_security_token")),
        "aws_access_key_id and aws_secret_access_key",
    )
}

/// `names` are those of the first two settings.
fn static_keys(
    id: Option<String>,
    secret: Option<String>,
    token: Option<String>,
    names: &'static str,
) -> Found {
    match (id, secret) {
        (Some(access_key_id), Some(secret_access_key)) => {
            Ok(Some(Credential { access_key_id, secret_access_key, session_token: token, expires_in: None }))
        }
        (None, None) => Ok(None),
        _ => Err(CredentialError::Incomplete(names)),
    }
}

fn invalid(profile: &Profile, problem: &'static str) -> CredentialError {
    CredentialError::Profile { profile: profile.name().to_owned(), problem }
}
