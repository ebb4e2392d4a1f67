//! The policies of the backup, and the interface through which lower layers reach its service, `velo-backup`.

use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use velo_object::{Failure, ObjectId};
use velo_peers::backup::BackupPolicy;
use velo_peers::refs::{RefName, Value};
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::table::ReplicatedTable;
use crate::velod::VelodError;

/// The service that writes and reads the backup.
#[async_trait]
pub trait BackupService: Send + Sync {
    /// Waits until the origin has the current version of a name, or an attempt has failed.
    async fn wait(&self, name: &RefName) -> Result<(), Failure>;

    /// Returns the saved versions of a name. It is `None` if the origin does not respond soon. `with_released` adds
    /// those that are released, but not deleted yet.
    async fn saved_versions(&self, name: &RefName, with_released: bool) -> Option<Vec<Value>>;

    /// Returns the versions of all names that have this content, including released ones. It is empty if the origin does
    /// not respond soon.
    async fn versions_with(&self, id: ObjectId) -> Vec<(RefName, Value)>;

    /// Returns all content that the backup lists under a name, including released, unfinished and diverged
    /// versions. Returns `None` if this node has an origin that does not list them soon.
    async fn content_of(&self, name: &RefName) -> Option<Vec<ObjectId>>;
}

/// The core's view of the backup.
pub struct Backup {
    /// The policy of each name or prefix.
    pub policies: ReplicatedTable<BackupPolicy>,
    service: OnceLock<Weak<dyn BackupService>>,
}

impl Backup {
    pub(crate) async fn open(cluster: Arc<Cluster>) -> Result<Arc<Self>, VelodError> {
        Ok(Arc::new(Self { policies: ReplicatedTable::open(cluster).await?, service: OnceLock::new() }))
    }

    /// Connects the service. Only the first call has an effect.
    pub fn attach(&self, service: Weak<dyn BackupService>) {
        self.service.get_or_init(|| service);
    }

    pub(crate) fn service(&self) -> Option<Arc<dyn BackupService>> {
        self.service.get()?.upgrade()
    }

    /// Returns the policy that applies to a name.
    pub fn policy(&self, name: &RefName) -> Option<BackupPolicy> {
        BackupPolicy::of(&self.policies.lock(), name)
    }

    /// Returns whether a write of a name must wait for the origin.
    pub fn delays(&self, name: &RefName) -> bool {
        self.policy(name).is_some_and(|policy| policy.ack)
    }

    /// Waits for the origin after a write, if the name's policy demands that.
    #[boxed]
    pub async fn confirm_write(&self, name: &RefName) -> Result<(), Failure> {
        if !self.delays(name) {
            return Ok(());
        }
        let service = self.service().ok_or_else(|| Failure::unavailable("the node is stopping"))?;
        service.wait(name).await.map_err(|failure| {
            Failure::unavailable(format!("`{name}` has its new version, but no backup of it yet: {failure}"))
        })
    }
}
