//! The backup in the origin.

use super::payload::Json;
use crate::{
    BackupCheck, BackupCluster, BackupPolicyPut, BackupPolicyView, BackupProgress, BackupPrune, BackupQuery,
    BackupRestore, BackupSave, BackupVerify, BackupView, OriginRemoval, RestoredName,
};

routes! {
    BACKUP = "Backup";

    /// Compares the names with their [backup](../operation/origin-backup.md) in the origin.
    ///
    /// Errors: `invalid` without `origin.url`, `unreachable`.
    GetBackup: GET "/v1/backup", On(Observe), Reads, query(BackupQuery) -> Json<BackupView>;

    /// Keeps the versions of a name in the origin, or those of a prefix that ends with `*`.
    ///
    /// Errors: `invalid`, `denied`, `unreachable`.
    SetBackupPolicy: PUT "/v1/backup/policies/{*name}", All(Administer), Changes,
        path(name: String), json(BackupPolicyPut) -> Json<BackupPolicyView>;

    /// Removes a policy, and returns it as it was. The saved versions stay.
    ///
    /// Errors: `not_found`.
    RemoveBackupPolicy: DELETE "/v1/backup/policies/{*name}", All(Administer), Changes,
        path(name: String) -> Json<BackupPolicyView>;

    /// Starts the backup of a name at once, and waits for up to a second. A name without a policy needs the right
    /// `administer` on all names.
    ///
    /// Errors: `not_found`, `invalid`, `unreachable`.
    SaveBackup: POST "/v1/backup/save", On(Write), Reads, json(BackupSave) -> Json<BackupProgress>;

    /// Lists the clusters that have a backup in the origin.
    ///
    /// Errors: `invalid`, `unreachable`.
    ListBackupClusters: GET "/v1/backup/clusters", All(Administer), Reads -> Json<Vec<BackupCluster>>;

    /// Releases all versions of another cluster, and returns its backup as it was.
    ///
    /// Errors: `not_found`, `invalid`, `unreachable`.
    ForgetBackupCluster: DELETE "/v1/backup/clusters/{id}", All(Administer), Changes,
        path(id: String) -> Json<BackupCluster>;

    /// Restores names with their versions, rules and backup policies. It leaves existing names as they are.
    ///
    /// Errors: `invalid`, `unreachable`.
    RestoreBackup: POST "/v1/backup/restore", All(Administer), Changes,
        json(BackupRestore) -> Json<Vec<RestoredName>>;

    /// Checks the saved versions of a name, and repairs them from the cluster.
    ///
    /// Errors: `invalid`, `unreachable`.
    VerifyBackup: POST "/v1/backup/verify", All(Administer), Changes, json(BackupVerify) -> Json<BackupCheck>;

    /// Deletes the objects that only released versions need.
    ///
    /// Errors: `invalid`, `mismatch`, `unreachable`.
    PruneBackup: POST "/v1/backup/prune", All(Administer), Changes, json(BackupPrune) -> Json<OriginRemoval>;
}
