//! The list of revoked nodes. The authority signs and numbers it, and every member stores it in
//! `identity/revoked`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use velo_config::Paths;
use velo_object::NodeId;
use velo_order::CollectMap as _;
use velo_peers::signed::{Signed, Statement};

use super::{AuthorityError, files};

/// Maximum number of nodes in a list.
const MAX_REVOKED: usize = 10_000;

/// A revoked node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// The node.
    pub node: NodeId,
    /// Time of the revocation, in ms since the Unix epoch.
    pub at_ms: u64,
}

/// All revoked nodes of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationList {
    /// The cluster.
    pub cluster: [u8; 32],
    /// Increases with every revocation; a list with a higher number replaces one with a lower.
    pub serial: u64,
    /// The revoked nodes, sorted by id.
    pub revoked: Vec<Revoked>,
}

impl Statement for RevocationList {
    const DOMAIN: &'static str = "velo/revoked/1";
}

/// The result of merging a revocation list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeOutcome {
    /// The list replaces the current one.
    Newer,
    /// The list adds nothing.
    Known,
    /// It has diverged from the current list, because two holders of the authority signed concurrently.
    Diverged,
    /// The list is invalid, or not signed by this cluster's authority.
    Invalid,
}

/// The revocations that this node knows.
///
/// A revoked node stays revoked. If lists have diverged, their union applies until a holder of the authority
/// signs a merged list.
#[derive(Debug, Clone)]
pub struct Revocations {
    cluster: [u8; 32],
    authority: NodeId,
    serial: u64,
    revoked: BTreeMap<NodeId, u64>,
    signed: Option<Signed>,
    /// Lists with nodes that the current one lacks.
    diverged_lists: Vec<Signed>,
}

impl Revocations {
    /// Creates an empty set.
    pub fn new(cluster: [u8; 32], authority: NodeId) -> Self {
        Self {
            cluster,
            authority,
            serial: 0,
            revoked: BTreeMap::new(),
            signed: None,
            diverged_lists: Vec::new(),
        }
    }

    /// Reads `identity/revoked`: the current list, followed by diverged ones. Release 0.1.0 reads only the
    /// first. An invalid file is an error, because ignoring it would admit revoked nodes.
    ///
    /// # Errors
    /// [`AuthorityError::Io`], [`AuthorityError::Malformed`].
    pub fn load(files: &Paths, cluster: [u8; 32], authority: NodeId) -> Result<Self, AuthorityError> {
        let mut revocations = Self::new(cluster, authority);
        let path = files.revoked();
        if path.exists() {
            let malformed = |reason: &str| AuthorityError::Malformed {
                what: path.display().to_string(),
                reason: reason.to_owned(),
            };
            let bytes = files::read(&path)?;
            let mut rest = &bytes[..];
            while revocations.signed.is_none() || !rest.is_empty() {
                let signed;
                (signed, rest) =
                    postcard::take_from_bytes(rest).map_err(|_| malformed("invalid encoding"))?;
                if revocations.merge(&signed) == MergeOutcome::Invalid {
                    return Err(malformed("it is not signed by this cluster's authority"));
                }
            }
        }
        Ok(revocations)
    }

    /// Writes `identity/revoked`.
    ///
    /// # Errors
    /// [`AuthorityError::Io`].
    pub fn store(&self, files: &Paths) -> Result<(), AuthorityError> {
        let Some(signed) = &self.signed else { return Ok(()) };
        let mut bytes = postcard::to_vec(signed).expect("plain data");
        for other in &self.diverged_lists {
            let encoded = postcard::to_vec(other).expect("plain data");
            // A list that does not fit is omitted. Anti-entropy delivers it again.
            if (bytes.len() + encoded.len()) as u64 <= files::MAX_BYTES {
                bytes.extend(encoded);
            }
        }
        files::replace(&files.revoked(), &bytes, 0o644)
    }

    /// The number of the current list; 0 if none was ever signed.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// Whether a node is revoked.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.revoked.contains_key(node)
    }

    /// The revoked nodes.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.revoked.keys().copied().collect()
    }

    /// The current list as the authority signed it.
    pub fn signed(&self) -> Option<&Signed> {
        self.signed.as_ref()
    }

    /// Returns all lists if they have diverged. A holder of the authority must then merge them.
    pub fn diverged(&self) -> Option<Vec<Signed>> {
        (!self.diverged_lists.is_empty())
            .then(|| self.signed.iter().chain(&self.diverged_lists).cloned().collect())
    }

    /// Verifies and merges a list.
    pub fn merge(&mut self, signed: &Signed) -> MergeOutcome {
        let Ok(list) = signed.open_by::<RevocationList>(self.authority) else { return MergeOutcome::Invalid };
        if list.cluster != self.cluster || list.serial == 0 || list.revoked.len() > MAX_REVOKED {
            return MergeOutcome::Invalid;
        }
        let received: BTreeMap<NodeId, u64> =
            list.revoked.iter().map(|revoked| (revoked.node, revoked.at_ms)).collect_map();
        let newer = list.serial > self.serial;
        if newer && self.revoked.keys().all(|node| received.contains_key(node)) {
            self.serial = list.serial;
            self.revoked = received;
            self.signed = Some(signed.clone());
            self.diverged_lists.clear();
            return MergeOutcome::Newer;
        }
        let adds_no_nodes = received.keys().all(|node| self.contains(node));
        if adds_no_nodes && (!newer || self.diverged_lists.contains(signed)) {
            return MergeOutcome::Known;
        }
        for (node, at_ms) in received {
            self.revoked.entry(node).or_insert(at_ms);
        }
        self.diverged_lists.push(signed.clone());
        MergeOutcome::Diverged
    }

    /// Returns the next list for the authority to sign: all revoked nodes, plus `newly_revoked`.
    ///
    /// The serial is derived from the time, so that two holders do not use the same one for different lists.
    ///
    /// # Errors
    /// [`AuthorityError::Refused`] if the list is full.
    pub fn next_list(
        &self,
        newly_revoked: Option<NodeId>,
        now_ms: u64,
    ) -> Result<RevocationList, AuthorityError> {
        let mut revoked = self.revoked.clone();
        if let Some(node) = newly_revoked {
            revoked.entry(node).or_insert(now_ms);
        }
        if revoked.len() > MAX_REVOKED {
            return Err(AuthorityError::Refused(format!(
                "the cluster has reached the limit of {MAX_REVOKED} revoked nodes: create a new cluster"
            )));
        }
        let revoked = revoked.into_iter().map(|(node, at_ms)| Revoked { node, at_ms }).collect();
        let others =
            self.diverged_lists.iter().filter_map(|other| other.decode_unverified::<RevocationList>().ok());
        let last = others.map(|list| list.serial).fold(self.serial, u64::max);
        let serial = last.checked_add(1).ok_or_else(|| {
            AuthorityError::Refused("the revocation list has run out of serial numbers".to_owned())
        })?;
        Ok(RevocationList { cluster: self.cluster, serial: serial.max(now_ms), revoked })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::signer;

    fn files() -> (tempfile::TempDir, Paths) {
        let dir = tempfile::tempdir().expect("a directory");
        let files = Paths::new(dir.path().to_owned());
        std::fs::create_dir(files.identity_dir()).expect("a folder");
        (dir, files)
    }

    #[test]
    fn accepts_only_newer_lists_signed_by_the_authority() {
        let authority = signer();
        let other = signer();
        let (_dir, files) = files();
        let mut revocations =
            Revocations::load(&files, [1; 32], authority.public()).expect("a missing file loads as empty");
        let [a, b] = [1, 2].map(|n| NodeId::from_bytes([n; 32]));
        let first = authority.sign(&revocations.next_list(Some(a), 5).expect("enough space"));
        let foreign = other.sign(&revocations.next_list(Some(a), 5).expect("enough space"));
        assert_eq!(revocations.merge(&foreign), MergeOutcome::Invalid, "another signer");
        assert_eq!(
            [revocations.merge(&first), revocations.merge(&first)],
            [MergeOutcome::Newer, MergeOutcome::Known]
        );
        let second = authority.sign(&revocations.next_list(Some(b), 5).expect("enough space"));
        assert_eq!(
            [revocations.merge(&second), revocations.merge(&first)],
            [MergeOutcome::Newer, MergeOutcome::Known]
        );
        assert_eq!(
            (revocations.serial(), revocations.nodes()),
            (6, vec![a, b]),
            "the serial increases even if the clock does not"
        );
        revocations.store(&files).expect("written");
        let reloaded = Revocations::load(&files, [1; 32], authority.public()).expect("read");
        assert!(reloaded.contains(&a) && reloaded.contains(&b) && reloaded.serial() == 6);
        assert!(Revocations::load(&files, [2; 32], authority.public()).is_err(), "another cluster");
        assert!(Revocations::load(&files, [1; 32], other.public()).is_err(), "another authority");
    }

    #[test]
    fn the_union_of_diverged_lists_is_revoked() {
        let authority = signer();
        let (_dir, files) = files();
        let empty = Revocations::new([1; 32], authority.public());
        let [a, b, c] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 32]));
        let one = authority.sign(&empty.next_list(Some(a), 5).expect("enough space"));
        let other = authority.sign(&empty.next_list(Some(b), 7).expect("enough space"));
        for lists in [[&one, &other], [&other, &one]] {
            let mut revocations = empty.clone();
            assert_eq!(
                lists.map(|list| revocations.merge(list)),
                [MergeOutcome::Newer, MergeOutcome::Diverged]
            );
            assert_eq!(
                lists.map(|list| revocations.merge(list)),
                [MergeOutcome::Known, MergeOutcome::Known],
                "each counts once"
            );
            assert_eq!((revocations.nodes(), revocations.signed()), (vec![a, b], Some(lists[0])));
            assert_eq!(revocations.diverged().expect("two lists").len(), 2);
            revocations.store(&files).expect("written");
            let mut revocations = Revocations::load(&files, [1; 32], authority.public()).expect("read");
            assert_eq!(revocations.nodes(), [a, b], "after a restart, too");
            // A holder of the authority signs one list.
            let both = authority.sign(&revocations.next_list(Some(c), 0).expect("enough space"));
            assert_eq!((revocations.merge(&both), revocations.serial()), (MergeOutcome::Newer, 8));
            assert_eq!((revocations.nodes(), revocations.diverged()), (vec![a, b, c], None));
        }
    }
}
