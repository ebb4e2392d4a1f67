//! The node's credentials for S3: loads them, shares them between all buckets, and renews them.
//!
//! They are loaded again before they expire, when a shared file has changed, and when S3 rejects them.
//!
//! **Architecture invariant:** only the environment and the files of this process select its credentials. A
//! request can bring keys, but names no profile, and no error contains a key.

mod audience;
mod error;
mod host;
mod process;
mod profile;
mod sources;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use object_store::aws::AwsCredential;
use parking_lot::Mutex;

pub(super) use audience::Audiences;
use error::CredentialError;
pub(super) use host::context;
use profile::FileVersions;
pub(super) use profile::{ServiceSettings, SharedFiles};
use sources::{Keys, Sources};

/// Time before their expiry at which credentials are renewed. Short-lived ones are renewed at half their life.
const RENEWAL_MARGIN: Duration = Duration::from_mins(5);
/// Pause after a load that failed or did not help, so that many requests do not each ask the source.
const RELOAD_PAUSE: Duration = Duration::from_secs(2);
/// Number of attempts of one load.
const MAX_ATTEMPTS: usize = 3;
/// Pause between these attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);

/// The credentials of this node.
pub(super) struct Credentials {
    files: SharedFiles,
    sources: Sources,
    current: Mutex<Option<Loaded>>,
    /// Held during a load.
    loading: tokio::sync::Mutex<()>,
}

/// The result of the last load. Times are those of the wall clock, which also runs while a host is suspended.
#[derive(Clone)]
struct Loaded {
    keys: Result<Keys, CredentialError>,
    files: FileVersions,
    renew_at: Option<SystemTime>,
    /// The time of this load, if S3 caused it by a rejection.
    rejected_at: Option<SystemTime>,
}

impl Loaded {
    fn credential(&self) -> Result<Arc<AwsCredential>, CredentialError> {
        self.keys.clone().map(|keys| keys.credential)
    }

    fn is_due(&self) -> bool {
        self.renew_at.is_some_and(|time| time <= SystemTime::now())
    }

    fn is_valid(&self) -> bool {
        self.keys.as_ref().is_ok_and(|keys| keys.expires_at.is_none_or(|time| SystemTime::now() < time))
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Creates the credentials without loading them. `region` is the one of STS.
    pub(super) fn new(files: SharedFiles, region: String, audiences: Audiences) -> Self {
        let sources = Sources::new(files.clone(), region, audiences);
        Self { files, sources, current: Mutex::default(), loading: tokio::sync::Mutex::default() }
    }

    /// Creates credentials that do not depend on the environment or on files.
    pub(super) fn with_keys(id: &str, secret: &str, session: Option<&str>) -> Self {
        let envs = [
            ("AWS_ACCESS_KEY_ID", Some(id)),
            ("AWS_SECRET_ACCESS_KEY", Some(secret)),
            ("AWS_SESSION_TOKEN", session),
        ];
        let envs =
            envs.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect();
        let context = reqsign_core::Context::new().with_env(reqsign_core::StaticEnv { home_dir: None, envs });
        Self::new(SharedFiles::new(context), String::new(), Audiences::default())
    }

    /// Returns the credential for the next request.
    pub(super) async fn get(&self) -> Result<Arc<AwsCredential>, CredentialError> {
        let _loading = match self.cached() {
            Some(loaded) if !loaded.is_due() => return loaded.credential(),
            // One request renews valid credentials, and the others do not wait for it.
            Some(loaded) if loaded.is_valid() => match self.loading.try_lock() {
                Ok(guard) => guard,
                Err(_) => return loaded.credential(),
            },
            _ => self.loading.lock().await,
        };
        let loaded = match self.cached() {
            Some(loaded) if !loaded.is_due() => return loaded.credential(),
            earlier => self.load(earlier).await,
        };
        self.current.lock().insert(loaded).credential()
    }

    /// Loads the credentials again after S3 has rejected them. Returns whether there are others now.
    pub(super) async fn replace(&self, rejected: &AwsCredential) -> bool {
        let is_other = |loaded: &Loaded| loaded.credential().is_ok_and(|current| *current != *rejected);
        let is_recent = |time: SystemTime| time.elapsed().is_ok_and(|elapsed| elapsed < RELOAD_PAUSE);
        let _loading = self.loading.lock().await;
        let earlier = self.cached();
        match &earlier {
            Some(loaded) if is_other(loaded) => return true,
            Some(loaded) if loaded.rejected_at.is_some_and(is_recent) => return false,
            _ => {}
        }
        let loaded = self.load(earlier).await;
        let loaded = Loaded { rejected_at: Some(SystemTime::now()), ..loaded };
        is_other(self.current.lock().insert(loaded))
    }

    /// Returns the last load, unless a shared file has changed since.
    fn cached(&self) -> Option<Loaded> {
        let files = self.files.versions();
        self.current.lock().clone().filter(|loaded| loaded.files == files)
    }

    /// Asks the sources. If they fail, `earlier` stays in use while it is valid.
    async fn load(&self, earlier: Option<Loaded>) -> Loaded {
        let mut attempts = 0;
        let (files, keys) = loop {
            let files = self.files.versions();
            let keys = self.sources.load().await;
            attempts += 1;
            let Err(error) = &keys else { break (files, keys) };
            if attempts == MAX_ATTEMPTS {
                break (files, keys);
            }
            tokio::time::sleep(ATTEMPT_PAUSE).await;
            // A program that rewrites a file in place leaves it incomplete for a moment.
            if !error.is_transient() && files == self.files.versions() {
                break (files, keys);
            }
        };
        let now = SystemTime::now();
        let renew_at = match &keys {
            Ok(keys) => keys.expires_at.map(|expires_at| renewal_time(now, expires_at)),
            Err(_) => Some(now + RELOAD_PAUSE),
        };
        match (keys, earlier.filter(Loaded::is_valid)) {
            (Err(error), Some(earlier)) => {
                tracing::warn!(%error, "the credentials for S3 were not renewed");
                Loaded { renew_at, ..earlier }
            }
            (keys, _) => Loaded { keys, files, renew_at, rejected_at: None },
        }
    }
}

fn renewal_time(now: SystemTime, expires_at: SystemTime) -> SystemTime {
    let life = expires_at.duration_since(now).unwrap_or_default();
    now + (life - RENEWAL_MARGIN.min(life / 2)).max(RELOAD_PAUSE)
}
