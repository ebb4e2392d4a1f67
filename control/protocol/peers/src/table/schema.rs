//! The records and rules that define a table.

use std::fmt::{Debug, Display};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A record as it is signed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Record<V: Schema> {
    /// The cluster.
    pub cluster: [u8; 32],
    /// The key.
    pub key: V::Key,
    /// Time of the change in ms since the Unix epoch, raised if necessary to exceed the previous version.
    pub version: u64,
    /// The value, or `None` in a tombstone.
    pub value: Option<V>,
}

/// The value of a table's records, with the rules of that table. All members must apply the same rules, so
/// they cannot change after a release.
pub trait Schema: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The key of a record. Its text is the key in the metadata database.
    type Key: Clone + Debug + Display + Ord + Serialize + DeserializeOwned + Send + Sync;
    /// A group of keys with one digest. If the digests of two members differ, one sends the whole group.
    type Partition: Clone + Debug + Ord + Send + Sync;

    /// The name of the table in the metadata database and in errors: a noun in the plural.
    const NAME: &'static str;
    /// The [domain](crate::signed::Statement::DOMAIN) of the signatures.
    const DOMAIN: &'static str;
    /// Maximum number of records, including tombstones.
    const MAX_RECORDS: usize;
    /// Maximum size of a record without its signature.
    const MAX_RECORD_BYTES: usize;
    /// Maximum number of records in one message. A larger partition is not pulled completely.
    const PAGE_RECORDS: usize;
    /// Whether values expire like tombstones.
    const EXPIRES: bool = false;

    /// Ranks the records of one key, which is the merge rule: the highest wins, and the hash breaks ties.
    fn rank(record: &Record<Self>) -> impl Ord;

    /// Checks the limits of a value.
    ///
    /// # Errors
    /// The explanation for the user.
    fn validate(&self) -> Result<(), String>;

    /// Returns the partition of a key.
    fn partition(key: &Self::Key) -> Self::Partition;

    /// Returns the partitions that have a digest even while they are empty.
    fn fixed_partitions() -> impl Iterator<Item = Self::Partition> {
        std::iter::empty()
    }
}
