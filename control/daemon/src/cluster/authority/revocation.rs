//! The list of revoked nodes. The authority signs and numbers it, and every member stores it in `identity/revoked`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use velo_config::Paths;
use velo_object::NodeId;
use velo_proto::signed::{Signed, Statement};

use super::{AuthorityError, files};

/// The most nodes in a list.
const MOST_REVOKED: usize = 10_000;

/// A node that may not take part any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// Which.
    pub node: NodeId,
    /// Since when.
    pub at_ms: u64,
}

/// All revoked nodes of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationList {
    /// The cluster.
    pub cluster: [u8; 32],
    /// Rises with every revocation; a list with a higher number replaces one with a lower.
    pub serial: u64,
    /// In order of their ids.
    pub revoked: Vec<Revoked>,
}

impl Statement for RevocationList {
    const DOMAIN: &'static str = "velo/revoked/1";
}

/// What a list is, compared with those that are known here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// It replaces the current one.
    Newer,
    /// It says nothing new.
    Known,
    /// Neither it nor the current one has all revoked nodes: two holders of the authority have signed them without knowing of each other.
    Divided,
    /// It is not of this cluster's authority.
    Foreign,
}

/// What this node knows of revocations.
///
/// A revoked node stays revoked. Where two holders of the authority have signed lists that do not follow from each other, the nodes of both count until a
/// holder has signed a list that has them all.
#[derive(Debug, Clone)]
pub struct Revocations {
    cluster: [u8; 32],
    authority: NodeId,
    serial: u64,
    revoked: BTreeMap<NodeId, u64>,
    signed: Option<Signed>,
    /// Lists with nodes that the current one lacks.
    others: Vec<Signed>,
}

impl Revocations {
    /// None yet.
    pub fn new(cluster: [u8; 32], authority: NodeId) -> Self {
        Self { cluster, authority, serial: 0, revoked: BTreeMap::new(), signed: None, others: Vec::new() }
    }

    /// What `identity/revoked` says: the current list, and behind it those with further nodes. Release 0.1.0 reads the first only. A file that does not
    /// verify is an error: going on without it would let a revoked node in.
    ///
    /// # Errors
    /// [`AuthorityError::Io`], [`AuthorityError::Malformed`].
    pub fn load(files: &Paths, cluster: [u8; 32], authority: NodeId) -> Result<Self, AuthorityError> {
        let mut revocations = Self::new(cluster, authority);
        let path = files.revoked();
        if path.exists() {
            let malformed = |reason: &str| AuthorityError::Malformed {
                what: path.display().to_string(),
                why: reason.to_owned(),
            };
            let bytes = files::read(&path)?;
            let mut rest = &bytes[..];
            while revocations.signed.is_none() || !rest.is_empty() {
                let signed;
                (signed, rest) =
                    postcard::take_from_bytes(rest).map_err(|_| malformed("it cannot be read"))?;
                if revocations.merge(&signed) == Heard::Foreign {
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
        let mut bytes = postcard::to_stdvec(signed).expect("plain data");
        for other in &self.others {
            let more = postcard::to_stdvec(other).expect("plain data");
            // What is left out comes again with the next comparison.
            if (bytes.len() + more.len()) as u64 <= files::MOST_BYTES {
                bytes.extend(more);
            }
        }
        files::replace(&files.revoked(), &bytes, 0o644)
    }

    /// The number of the current list; 0 where none was ever signed.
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

    /// All lists, where the current one lacks nodes of others: a holder of the authority is to sign one list.
    pub fn divided(&self) -> Option<Vec<Signed>> {
        (!self.others.is_empty()).then(|| self.signed.iter().chain(&self.others).cloned().collect())
    }

    /// Takes over what a list says.
    pub fn merge(&mut self, signed: &Signed) -> Heard {
        let Ok(list) = signed.open_by::<RevocationList>(self.authority) else { return Heard::Foreign };
        if list.cluster != self.cluster || list.serial == 0 || list.revoked.len() > MOST_REVOKED {
            return Heard::Foreign;
        }
        let theirs: BTreeMap<NodeId, u64> =
            list.revoked.iter().map(|revoked| (revoked.node, revoked.at_ms)).collect();
        let newer = list.serial > self.serial;
        if newer && self.revoked.keys().all(|node| theirs.contains_key(node)) {
            self.serial = list.serial;
            self.revoked = theirs;
            self.signed = Some(signed.clone());
            self.others.clear();
            return Heard::Newer;
        }
        let known = theirs.keys().all(|node| self.contains(node));
        if known && (!newer || self.others.contains(signed)) {
            return Heard::Known;
        }
        for (node, at_ms) in theirs {
            self.revoked.entry(node).or_insert(at_ms);
        }
        self.others.push(signed.clone());
        Heard::Divided
    }

    /// The next list, with all revoked nodes and perhaps one more; the authority signs it.
    ///
    /// Its number follows from the time, so that two holders of the authority do not give different lists the same number.
    ///
    /// # Errors
    /// [`AuthorityError::Refused`] where the list is full.
    pub fn next(&self, more: Option<NodeId>, now_ms: u64) -> Result<RevocationList, AuthorityError> {
        let mut revoked = self.revoked.clone();
        if let Some(node) = more {
            revoked.entry(node).or_insert(now_ms);
        }
        if revoked.len() > MOST_REVOKED {
            return Err(AuthorityError::Refused(format!(
                "the cluster has reached the limit of {MOST_REVOKED} revoked nodes: create a new cluster"
            )));
        }
        let revoked = revoked.into_iter().map(|(node, at_ms)| Revoked { node, at_ms }).collect();
        let others = self.others.iter().filter_map(|other| other.read::<RevocationList>().ok());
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
    use crate::tests::signer;

    fn files() -> (tempfile::TempDir, Paths) {
        let dir = tempfile::tempdir().expect("a directory");
        let files = Paths::new(dir.path().to_owned());
        std::fs::create_dir(files.identity_dir()).expect("a folder");
        (dir, files)
    }

    #[test]
    fn only_newer_lists_of_the_authority_count() {
        let (authority, other) = (signer(), signer());
        let (_dir, files) = files();
        let mut known = Revocations::load(&files, [1; 32], authority.public()).expect("none yet");
        let [a, b] = [1, 2].map(|n| NodeId::from_bytes([n; 32]));
        let first = authority.sign(&known.next(Some(a), 5).expect("room"));
        let foreign = other.sign(&known.next(Some(a), 5).expect("room"));
        assert_eq!(known.merge(&foreign), Heard::Foreign, "another signer");
        assert_eq!([known.merge(&first), known.merge(&first)], [Heard::Newer, Heard::Known]);
        let second = authority.sign(&known.next(Some(b), 5).expect("room"));
        assert_eq!([known.merge(&second), known.merge(&first)], [Heard::Newer, Heard::Known]);
        assert_eq!((known.serial(), known.nodes()), (6, vec![a, b]), "a number more, where the clock stands");
        known.store(&files).expect("written");
        let again = Revocations::load(&files, [1; 32], authority.public()).expect("read");
        assert!(again.contains(&a) && again.contains(&b) && again.serial() == 6);
        assert!(Revocations::load(&files, [2; 32], authority.public()).is_err(), "another cluster");
        assert!(Revocations::load(&files, [1; 32], other.public()).is_err(), "another authority");
    }

    #[test]
    fn nodes_of_lists_that_do_not_follow_from_each_other_all_stay_out() {
        let authority = signer();
        let (_dir, files) = files();
        let none = Revocations::new([1; 32], authority.public());
        let [a, b, c] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 32]));
        let one = authority.sign(&none.next(Some(a), 5).expect("room"));
        let other = authority.sign(&none.next(Some(b), 7).expect("room"));
        for lists in [[&one, &other], [&other, &one]] {
            let mut known = none.clone();
            assert_eq!(lists.map(|list| known.merge(list)), [Heard::Newer, Heard::Divided]);
            assert_eq!(lists.map(|list| known.merge(list)), [Heard::Known, Heard::Known], "each counts once");
            assert_eq!((known.nodes(), known.signed()), (vec![a, b], Some(lists[0])));
            assert_eq!(known.divided().expect("two lists").len(), 2);
            known.store(&files).expect("written");
            let mut known = Revocations::load(&files, [1; 32], authority.public()).expect("read");
            assert_eq!(known.nodes(), [a, b], "after a restart, too");
            // A holder of the authority signs one list.
            let both = authority.sign(&known.next(Some(c), 0).expect("room"));
            assert_eq!((known.merge(&both), known.serial()), (Heard::Newer, 8));
            assert_eq!((known.nodes(), known.divided()), (vec![a, b, c], None));
        }
    }
}
