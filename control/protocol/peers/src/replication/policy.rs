//! Policies: how many copies of some content there must be, and in which zones. Each is signed by the member
//! that set it, and all members hold all policies.
//!
//! Any member can set a policy, and the newest one wins. A removed policy is remembered as long as a deleted
//! name, so that all members remove it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use velo_object::ObjectId;

use crate::table::{Record, Schema, Table};

/// Maximum number of copies that a policy may ask for.
pub const MAX_COPIES: u16 = 64;
/// Maximum number of zones that a policy may name.
pub const MAX_POLICY_ZONES: usize = 16;
/// Number of partitions. Anti-entropy compares one hash for each.
pub const PARTITIONS: usize = 256;
/// The longest name of a zone, in bytes.
const MAX_ZONE_BYTES: usize = 64;

/// The copies that a policy requires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRequirement {
    /// Total number of copies, at least the sum over `zones`.
    pub copies: u16,
    /// Minimum number of copies in each zone.
    pub zones: BTreeMap<String, u16>,
}

/// An invalid requirement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyRequirementError {
    /// No copies, or too many.
    #[error("{0} copies: ask for 1 to {MAX_COPIES}")]
    Copies(u32),
    /// An invalid zone entry, or too many zones.
    #[error(
        "name 1 to {MAX_POLICY_ZONES} zones, each with 1 copy or more, of at most {MAX_ZONE_BYTES} bytes"
    )]
    Zones,
}

impl CopyRequirement {
    /// Requires `copies` in total, or the sum over `zones` if that is more.
    ///
    /// # Errors
    /// [`CopyRequirementError`].
    pub fn new(copies: u16, zones: BTreeMap<String, u16>) -> Result<Self, CopyRequirementError> {
        let in_zones: u32 = zones.values().map(|copies| u32::from(*copies)).sum();
        let total = in_zones.max(u32::from(copies));
        let is_valid_name =
            |zone: &String| zone.len() <= MAX_ZONE_BYTES && !zone.chars().any(char::is_control);
        if zones.len() > MAX_POLICY_ZONES
            || zones.values().any(|copies| *copies == 0)
            || !zones.keys().all(is_valid_name)
        {
            return Err(CopyRequirementError::Zones);
        }
        match u16::try_from(total) {
            Ok(copies @ 1..=MAX_COPIES) => Ok(Self { copies, zones }),
            _ => Err(CopyRequirementError::Copies(total)),
        }
    }

    /// Returns the least requirement that includes both. If that exceeds a limit, it is the one with more copies.
    pub fn union(self, other: Self) -> Self {
        let mut zones = self.zones.clone();
        for (zone, copies) in &other.zones {
            let most = zones.entry(zone.clone()).or_default();
            *most = *copies.max(most);
        }
        let larger = if other.copies > self.copies { other } else { self };
        Self::new(larger.copies, zones).unwrap_or(larger)
    }
}

/// All policies that this node knows, by the id of their content.
pub type Policies = Table<CopyRequirement>;

impl Schema for CopyRequirement {
    type Key = ObjectId;
    type Partition = usize;

    const NAME: &'static str = "policies";
    const DOMAIN: &'static str = "velo/policy/1";
    const MAX_RECORDS: usize = 100_000;
    const MAX_RECORD_BYTES: usize = 2 * MAX_POLICY_ZONES * MAX_ZONE_BYTES;
    const PAGE_RECORDS: usize = crate::message_limits::MAX_RECORDS;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        if Self::new(self.copies, self.zones.clone()).map_err(|error| error.to_string())? != *self {
            return Err("the policy asks for fewer copies than its zones".to_owned());
        }
        Ok(())
    }

    fn partition(id: &ObjectId) -> usize {
        usize::from(id.blob.as_bytes()[0])
    }

    fn fixed_partitions() -> impl Iterator<Item = usize> {
        0..PARTITIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_requirements() {
        let zones = |list: &[(&str, u16)]| list.iter().map(|(zone, n)| ((*zone).to_owned(), *n)).collect();
        assert_eq!(CopyRequirement::new(1, zones(&[("a", 2), ("b", 1)])).expect("valid").copies, 3);
        assert_eq!(CopyRequirement::new(0, BTreeMap::new()), Err(CopyRequirementError::Copies(0)));
        assert_eq!(CopyRequirement::new(65, BTreeMap::new()), Err(CopyRequirementError::Copies(65)));
        assert_eq!(
            CopyRequirement::new(1, zones(&[("a", u16::MAX), ("b", u16::MAX)])),
            Err(CopyRequirementError::Copies(131_070))
        );
        assert_eq!(CopyRequirement::new(1, zones(&[("a", 0)])), Err(CopyRequirementError::Zones));
        assert_eq!(CopyRequirement::new(1, zones(&[("a\n", 1)])), Err(CopyRequirementError::Zones));
        assert!(CopyRequirement { copies: 2, zones: zones(&[("a", 2)]) }.validate().is_ok());
        assert!(CopyRequirement { copies: 1, zones: zones(&[("a", 2)]) }.validate().is_err());
    }
}
