//! Admits writes within the quotas of their prefixes.
//!
//! The usage of a prefix is the size of the different files that it pays for on reachable members. A node *surveys*
//! the members before a write, and adds what it has admitted itself. So one node never admits too much, but it does not
//! see the unfinished writes of others.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::{BlobId, Failure, ObjectId, ObjectKind, SizedBlob};
use velo_peers::access::{
    AccessRequest, AccessResponse, FileKey, Pinned, PinnedRoot, Releasing, Scope, Token,
};
use velo_peers::messages::{MAX_IDS, PeerRequest, PeerResponse};
use velo_peers::refs::{RefName, is_internal};
use velo_peers::repository::RepositoryName;
use velo_peers::versions::Chain;
use velo_runtime::boxed;
use velo_socket::{ChainPin, Owner};

use super::payers::Payers;
use crate::peers::PeerError;
use crate::velod::{Hold, Velod, VelodError};

/// A survey is used for this multiple of its duration, within these bounds.
const SURVEY_AGE_FACTOR: u32 = 20;
const SURVEY_AGES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];

/// The files of a write.
pub type Files = Vec<SizedBlob>;

/// An admitted write. It counts until it is dropped, and then until the next survey.
#[must_use]
#[derive(Debug, Default)]
pub struct Charge {
    files: Arc<Files>,
    /// The name or prefix that pays for it.
    pub payer: Option<Scope>,
}

/// The content for which a prefix pays.
pub struct Usage {
    /// The size of the different files that count for its quota.
    pub used_bytes: u64,
    /// Its pinned content.
    pub roots: Vec<PinnedRoot>,
    /// The size of each of its Git repositories, even if they do not count.
    pub repositories: BTreeMap<String, u64>,
}

/// The reason for refusing a write.
#[derive(Debug, thiserror::Error)]
pub enum QuotaError {
    /// It does not fit.
    #[error(
        "`{prefix}` uses {} of its quota of {}, and this needs {} more: `velo du --cluster {prefix}` shows what to remove",
        megabytes(*used_bytes), megabytes(*quota_bytes), megabytes(*added_bytes)
    )]
    Exceeded {
        /// The prefix.
        prefix: Scope,
        /// Its quota.
        quota_bytes: u64,
        /// Its usage.
        used_bytes: u64,
        /// The size of the new files.
        added_bytes: u64,
    },
    /// A running member has not reported its content.
    #[error("cannot determine the usage of the prefix: {0}; try again")]
    Unknown(#[from] Failure),
}

impl From<VelodError> for QuotaError {
    fn from(error: VelodError) -> Self {
        Self::Unknown(error.into())
    }
}

/// Protects the stored files that contain these blobs from eviction.
async fn hold_files(velod: &Velod, blobs: Vec<BlobId>) -> Result<Hold, VelodError> {
    let hold = Hold::new(velod);
    for batch in blobs.chunks(MAX_IDS) {
        let stored = velod.locate(batch).await?;
        let files = Vec::from_iter(stored.into_iter().flatten().map(|stored| stored.file));
        if !files.is_empty() {
            hold.add(files).await?;
        }
    }
    Ok(hold)
}

fn megabytes(bytes: u64) -> String {
    if bytes < 100_000 { format!("{bytes} B") } else { format!("{:.1} MB", bytes as f64 / 1e6) }
}

#[derive(Default)]
struct Account {
    files: HashMap<FileKey, u64>,
    used_bytes: u64,
    admitted: Vec<Weak<Files>>,
    /// The start of the last survey, and the end of its use.
    survey: Option<(Instant, Instant)>,
}

fn keyed(files: &[SizedBlob]) -> impl Iterator<Item = (FileKey, u64)> {
    files.iter().map(|file| (file.blob.into(), file.size_bytes))
}

impl Account {
    /// Adds files. A caller can state any size, so the largest counts.
    fn add(&mut self, files: impl IntoIterator<Item = (FileKey, u64)>) {
        for (key, bytes) in files {
            let known = self.files.entry(key).or_default();
            self.used_bytes = self.used_bytes.saturating_add(bytes.saturating_sub(*known));
            *known = bytes.max(*known);
        }
    }

    fn check(&self, prefix: &Scope, quota_bytes: u64, files: &[SizedBlob]) -> Result<(), QuotaError> {
        let mut new = Self::default();
        new.add(
            keyed(files)
                .map(|(key, bytes)| (key, bytes.saturating_sub(self.files.get(&key).copied().unwrap_or(0)))),
        );
        if new.used_bytes <= quota_bytes.saturating_sub(self.used_bytes) {
            return Ok(());
        }
        Err(QuotaError::Exceeded {
            prefix: prefix.clone(),
            quota_bytes,
            used_bytes: self.used_bytes,
            added_bytes: new.used_bytes,
        })
    }
}

/// The reports of all members about one id.
#[derive(Default)]
struct Content {
    bytes: u64,
    /// The newest version of each of its names.
    versions: BTreeMap<String, u64>,
}

impl Content {
    fn add(&mut self, root: PinnedRoot) {
        self.bytes = self.bytes.max(root.bytes);
        if let Some((name, version)) = root.version {
            let known = self.versions.entry(name).or_default();
            *known = version.max(*known);
        }
    }

    /// Returns an entry for each name, or else one without a name.
    fn into_roots(self, id: ObjectId) -> impl Iterator<Item = PinnedRoot> {
        let Self { bytes, versions } = self;
        let unnamed = versions.is_empty().then_some(None);
        versions.into_iter().map(Some).chain(unnamed).map(move |version| PinnedRoot { id, version, bytes })
    }
}

/// The usage of the prefixes that have quotas.
pub struct Quotas {
    payers: Arc<Payers>,
    accounts: Mutex<BTreeMap<Scope, Arc<tokio::sync::Mutex<Account>>>>,
}

impl Quotas {
    pub(super) fn new(payers: Arc<Payers>) -> Self {
        Self { payers, accounts: Mutex::default() }
    }

    fn quotas_of(&self, name: &RefName) -> Vec<(Scope, u64)> {
        self.payers.prefixes.quotas(|prefix| prefix.covers(name.as_str()) && !is_internal(name.as_str()))
    }

    fn quotas_of_repository(&self, name: &RepositoryName) -> Vec<(Scope, u64)> {
        let prefixes = &self.payers.prefixes;
        let mut quotas = prefixes.quotas(|prefix| prefix.covers(name.as_str()) && !name.is_mirror());
        quotas.retain(|(prefix, _)| prefixes.includes_git(prefix));
        quotas
    }

    /// Returns whether a Git repository has a quota.
    pub fn applies_to_repository(&self, name: &RepositoryName) -> bool {
        !self.quotas_of_repository(name).is_empty()
    }

    /// Admits packs or Git LFS files for a repository.
    #[boxed]
    pub async fn admit_to_repository(
        &self,
        name: &RepositoryName,
        files: Files,
    ) -> Result<Charge, QuotaError> {
        let charge = Charge { files: Arc::new(files), payer: None };
        let quotas = if charge.files.is_empty() { Vec::new() } else { self.quotas_of_repository(name) };
        self.charge(quotas, &charge).await.map(|()| charge)
    }

    /// Returns whether a name has a quota.
    pub fn applies_to(&self, name: &RefName) -> bool {
        !self.quotas_of(name).is_empty()
    }

    /// Returns whether a quota limits what a token stores without a name.
    pub fn applies_to_token(&self, token: &Token) -> bool {
        let prefixes = &self.payers.prefixes;
        prefixes
            .payers_of(token)
            .iter()
            .any(|payer| !prefixes.quotas(|prefix| prefix.includes(payer)).is_empty())
    }

    /// Admits files for a name.
    #[boxed]
    pub async fn admit(&self, name: &RefName, files: Files) -> Result<Charge, QuotaError> {
        let charge = Charge { files: Arc::new(files), payer: name.as_str().parse().ok() };
        self.charge(self.quotas_of(name), &charge).await.map(|()| charge)
    }

    /// Admits a version that a put on this node has pinned for its future name. A pin that exceeds a quota is
    /// released meanwhile, because [`Self::admit`] would otherwise take its files for earlier usage.
    #[boxed]
    pub async fn admit_pinned(
        &self,
        name: &RefName,
        id: ObjectId,
        mut files: Files,
    ) -> Result<Charge, QuotaError> {
        let quotas = self.quotas_of(name);
        let mut is_exceeded = false;
        for (prefix, quota_bytes) in &quotas {
            is_exceeded |= self.usage(prefix).await?.used_bytes > *quota_bytes;
        }
        if !is_exceeded {
            return self.admit(name, files).await;
        }

        // The store forgets the chain of a version with its last pin.
        let velod = self.payers.cluster.peers().velod;
        let chain = if id.kind == ObjectKind::Blob { velod.recorded_chain(id.blob).await? } else { None };
        files.extend(self.payers.retention.locator.base_images(id, &|_| false).await?);
        let mut blobs = Vec::from_iter(chain.iter().flat_map(Chain::blobs));
        blobs.extend(files.iter().map(|file| file.blob));
        let _hold = hold_files(&velod, blobs).await?;
        let releasing = Releasing { ids: vec![id], names: vec![name.clone()], ..Releasing::default() };
        if !self.payers.release_here(&releasing).await? {
            return self.admit(name, files).await;
        }
        for (prefix, _) in &quotas {
            self.usage(prefix).await?;
        }
        let charge = self.admit(name, files).await?;

        // The version fits after all: its files count already, or a rule has made room meanwhile.
        velod.add_owner(id, Owner::Version(name.to_string())).await?;
        if let Some(chain) = chain
            && velod.recorded_chain(id.blob).await?.is_none()
        {
            velod.pin_chain(&chain, ChainPin::Existing).await?;
        }
        Ok(charge)
    }

    /// Admits files that have no name yet. The first of their token's payers pays that has room for them.
    #[boxed]
    pub async fn admit_unnamed(&self, token: &Token, files: Files) -> Result<Charge, QuotaError> {
        let prefixes = &self.payers.prefixes;
        let mut charge = Charge { files: Arc::new(files), payer: None };
        let mut result = Ok(());
        for payer in prefixes.payers_of(token) {
            result = self.charge(prefixes.quotas(|prefix| prefix.includes(&payer)), &charge).await;
            if result.is_ok() {
                charge.payer = Some(payer);
                break;
            }
        }
        result.map(|()| charge)
    }

    /// Counts content for the quotas that include a payer.
    ///
    /// # Errors
    /// [`QuotaError`] if it does not fit.
    #[boxed]
    pub async fn admit_for(&self, payer: Scope, files: Files) -> Result<Charge, QuotaError> {
        let quotas = self.payers.prefixes.quotas(|prefix| prefix.includes(&payer));
        let charge = Charge { files: Arc::new(files), payer: Some(payer) };
        self.charge(quotas, &charge).await.map(|()| charge)
    }

    /// Adds a write to all of the accounts or to none. They are locked in the order of their prefixes.
    async fn charge(
        &self,
        quotas: Vec<(Scope, u64)>,
        Charge { files, .. }: &Charge,
    ) -> Result<(), QuotaError> {
        let called = Instant::now();
        let mut accounts = Vec::new();
        for (prefix, quota_bytes) in quotas {
            let account = Arc::clone(self.accounts.lock().entry(prefix.clone()).or_default());
            let mut account = account.lock_owned().await;
            // Space may have been freed just now.
            let fits = account.check(&prefix, quota_bytes, files).is_ok();
            if account.survey.is_none_or(|(started, end)| if fits { end < called } else { started < called })
            {
                self.survey(&prefix, &mut account).await?;
            }
            account.check(&prefix, quota_bytes, files)?;
            accounts.push(account);
        }
        for account in &mut accounts {
            account.add(keyed(files));
            account.admitted.push(Arc::downgrade(files));
        }
        Ok(())
    }

    /// Returns the usage of any prefix, and its pinned content.
    #[boxed]
    pub async fn usage(&self, prefix: &Scope) -> Result<Usage, QuotaError> {
        let account = self.accounts.lock().get(prefix).cloned().unwrap_or_default();
        let mut account = account.lock().await;
        Ok(self.survey(prefix, &mut account).await?)
    }

    async fn survey(&self, prefix: &Scope, account: &mut Account) -> Result<Usage, Failure> {
        let started = Instant::now();
        let mut new = Account::default();
        // These come first, because a write may end while the members are asked.
        for files in account.admitted.iter().filter_map(Weak::upgrade) {
            new.add(keyed(&files));
            new.admitted.push(Arc::downgrade(&files));
        }
        if let Some(objects) = self.payers.objects() {
            new.add(keyed(&objects.below(prefix)));
        }
        let mut roots = BTreeMap::<ObjectId, Content>::new();
        let mut repositories = BTreeMap::<String, u64>::new();
        let mut other_bytes = [0; 2];
        let includes_git = self.payers.prefixes.includes_git(prefix);
        let mut merge = |(pinned, git): (Pinned, Pinned)| {
            new.add(pinned.files);
            other_bytes[0] = pinned.other_bytes.max(other_bytes[0]);
            for root in pinned.roots {
                roots.entry(root.id).or_default().add(root);
            }
            if includes_git {
                new.add(git.files);
                other_bytes[1] = git.other_bytes.max(other_bytes[1]);
            }
            for root in git.roots {
                let bytes = repositories.entry(root.version.unwrap_or_default().0).or_default();
                *bytes = root.bytes.max(*bytes);
            }
        };
        merge(self.payers.paid_here(prefix).await?);
        let [request, for_old] = [AccessRequest::Paid, AccessRequest::Pinned]
            .map(|kind| PeerRequest::Access(kind(prefix.clone())));
        let mut replies = self.payers.ask_all(request, Some(for_old));
        while let Some((_, reply)) = replies.next().await {
            match reply {
                Ok(PeerResponse::Access(AccessResponse::Paid(pinned, git))) => merge((pinned, git)),
                Ok(PeerResponse::Access(AccessResponse::Pinned(pinned))) => {
                    merge((pinned, Pinned::default()))
                }
                // Gossip has not yet declared it down.
                Err(error @ PeerError::Unreachable(..)) if !error.is_busy() => {}
                Err(error) => return Err(error.into()),
                Ok(_) => return Err(Failure::other("a member has sent an unexpected response")),
            }
        }
        new.used_bytes = other_bytes.into_iter().fold(new.used_bytes, u64::saturating_add);
        new.survey = Some((
            started,
            Instant::now() + (started.elapsed() * SURVEY_AGE_FACTOR).clamp(SURVEY_AGES[0], SURVEY_AGES[1]),
        ));
        *account = new;
        let roots = roots.into_iter().flat_map(|(id, content)| content.into_roots(id)).collect();
        Ok(Usage { used_bytes: account.used_bytes, roots, repositories })
    }
}
