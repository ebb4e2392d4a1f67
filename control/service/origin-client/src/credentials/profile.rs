//! The shared files of AWS, `~/.aws/config` and `~/.aws/credentials`, of the node's user.

use std::os::unix::fs::MetadataExt as _;

use futures_util::FutureExt as _;
use reqsign_aws_v4::{Profile, SharedConfig};
use reqsign_core::Context;

use super::error::CredentialError;
use super::host;

/// The two files, and the profile that the environment selects.
#[derive(Clone)]
pub(crate) struct SharedFiles {
    pub(super) context: Context,
    pub(super) selected: String,
    /// Whether a bucket names the profile, so that no other source counts.
    pub(super) is_exclusive: bool,
    config: Option<String>,
    credentials: Option<String>,
}

/// The inode, size and change time of each file that exists.
pub(super) type FileVersions = [Option<(u64, u64, i64, i64)>; 2];

/// The settings for S3 in a profile.
#[derive(Debug, Default)]
pub(crate) struct ServiceSettings {
    pub(crate) region: Option<String>,
    pub(crate) endpoint: Option<String>,
}

/// Returns a setting of a profile, unless it is empty.
pub(super) fn setting<'a>(profile: &'a Profile, key: &str) -> Option<&'a str> {
    profile.get(key).filter(|value| !value.is_empty())
}

impl SharedFiles {
    pub(crate) fn of_this_process() -> Self {
        Self::new(host::context())
    }

    pub(super) fn new(context: Context) -> Self {
        let path = |variable: &str, default: &str| {
            context.expand_home_dir(context.env_var(variable).as_deref().unwrap_or(default))
        };
        let selected = context.env_var("AWS_PROFILE").or_else(|| context.env_var("AWS_DEFAULT_PROFILE"));
        Self {
            selected: selected.unwrap_or_else(|| "default".to_owned()),
            is_exclusive: false,
            config: path("AWS_CONFIG_FILE", "~/.aws/config"),
            credentials: path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
            context,
        }
    }

    pub(crate) fn only(self, profile: &str) -> Self {
        Self { selected: profile.to_owned(), is_exclusive: true, ..self }
    }

    pub(super) fn versions(&self) -> FileVersions {
        [&self.config, &self.credentials].map(|path| {
            let file = std::fs::metadata(path.as_ref()?).ok()?;
            Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
        })
    }

    /// Names a file that exists but cannot be read as the cause of missing credentials.
    pub(super) fn blame_unreadable(&self, error: CredentialError) -> CredentialError {
        let paths = self.credentials.iter().chain(&self.config);
        let mut failures = paths.filter_map(|path| Some((path.clone(), std::fs::read(path).err()?.kind())));
        match failures.find(|(_, kind)| *kind != std::io::ErrorKind::NotFound) {
            Some((path, kind)) => CredentialError::Unreadable { path, kind, other: Box::new(error) },
            None => error,
        }
    }

    /// Returns the path of the file with further certificate authorities.
    pub(crate) fn ca_bundle(&self) -> Option<String> {
        let of_profile = || self.option(&self.profile(&self.selected).ok()?, "ca_bundle");
        self.context.expand_home_dir(&self.context.env_var("AWS_CA_BUNDLE").or_else(of_profile)?)
    }

    /// Reads a profile. One that does not exist has no settings.
    pub(super) fn profile(&self, name: &str) -> Result<Profile, CredentialError> {
        self.read(SharedConfig::new().with_profile(name))
    }

    fn read(&self, files: SharedConfig) -> Result<Profile, CredentialError> {
        let profile = files.load(&self.context).now_or_never().expect("the context reads without suspending");
        let remedy = "check the syntax of the node's AWS files with `aws configure list`";
        profile.map_err(|error| CredentialError::of_step("reading its profile", &error, remedy))
    }

    /// Whether an option is `true` in the environment, or else in the profile, where its name has no prefix.
    pub(super) fn is_enabled(&self, profile: &Profile, key: &str) -> bool {
        self.option(profile, key).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns an option from the environment, or else from the profile.
    pub(super) fn option(&self, profile: &Profile, key: &str) -> Option<String> {
        let variable = format!("AWS_{}", key.to_ascii_uppercase());
        self.context.env_var(&variable).or_else(|| setting(profile, key).map(str::to_owned))
    }

    /// Returns the region and the endpoint of the selected profile.
    pub(crate) fn service_settings(&self) -> ServiceSettings {
        // Loading the credentials reports an invalid file, if they depend on it.
        let Ok(profile) = self.profile(&self.selected) else { return ServiceSettings::default() };
        let endpoint =
            self.s3_endpoint(&profile).or_else(|| setting(&profile, "endpoint_url").map(str::to_owned));
        ServiceSettings {
            region: setting(&profile, "region").map(str::to_owned),
            endpoint: endpoint.filter(|_| !self.is_enabled(&profile, "ignore_configured_endpoint_urls")),
        }
    }

    /// Returns the `endpoint_url` below `s3` in the section `[services NAME]` that a profile refers to.
    fn s3_endpoint(&self, profile: &Profile) -> Option<String> {
        let section = format!("services {}", setting(profile, "services")?);
        // Only in a credentials file does `reqsign` look for a section by its complete name.
        let files = SharedConfig::new().with_credentials_file(self.config.as_ref()?).with_profile(section);
        let services = self.read(files).ok()?;
        let mut nested = services.get("s3")?.lines().filter_map(|line| line.split_once('='));
        nested.find(|(key, _)| key.trim() == "endpoint_url").map(|(_, value)| value.trim().to_owned())
    }
}
