//! The order to erase content, and the rule that separates the content before it from the content after it.
//!
//! An order removes only what it has *observed*, as in an observed-remove set. It has a [`Mark`] in the history of
//! each name with the content, and the version of each policy. Everything beyond those is concurrent or later, and
//! keeps the content, whatever the clocks say.
//!
//! Release 0.16.0 has only a [`Purge`], whose time separates the two.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId, ObjectId};

use super::purge::{PartKey, Purge};
use crate::refs::{RefName, RefState, Value};
use crate::signed::Signed;
use crate::table::{Digest, Record, Schema, Table};

/// Maximum number of the versions and deltas in an order.
pub const MAX_ROOTS: usize = 20_000;
const PART_BYTES: usize = 32 << 10;

/// The kind of a purge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Some content, even if rules keep it.
    #[default]
    Id,
    /// One version of a name, even if the rule of that name keeps it.
    Version(RefName),
    /// Everything that a name has had.
    Name(RefName),
}

/// A position in the history of a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mark {
    /// The last version.
    pub version: u64,
    /// The hybrid logical time of the name, which no earlier version exceeds. It is needed because the numbers
    /// begin again after the cluster has forgotten a removed name.
    pub epoch: u64,
}

impl Mark {
    /// Returns the position of a state.
    pub fn of(state: &RefState) -> Self {
        let record = &state.current.record;
        let epoch = record.values.iter().map(|value| value.written_ms).fold(record.epoch, u64::max);
        Self { version: state.current.value().version, epoch }
    }
}

/// The relation of a name to some content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Relation {
    /// The name points to it.
    Current,
    /// The rule of the name keeps it.
    Retained,
    /// It is another version, or has lost a conflict.
    Old,
    /// The name was removed.
    Removed,
    /// The uploads of the name are laid over it.
    Base,
    /// It is pinned for the name, which is not known to have had it yet.
    Pinned,
    /// The reporting node is pointing the name to it.
    Writing,
    /// The reporting node has promised it to a member that is pointing the name to it.
    Promised,
}

/// A name's use of some content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Use {
    /// The name.
    pub name: RefName,
    /// The content.
    pub id: ObjectId,
    /// Their relation.
    pub relation: Relation,
    /// The position of the version, or the default if there is none.
    pub position: Mark,
    /// The epoch of the losing side, if the version belongs to one.
    pub loser_epoch: Option<u64>,
}

impl Use {
    /// Returns a use without a version.
    pub fn new(name: &RefName, id: ObjectId, relation: Relation) -> Self {
        Self { name: name.clone(), id, relation, position: Mark::default(), loser_epoch: None }
    }

    /// Returns the use by a version, unless that is a removal.
    pub fn of_version(name: &RefName, value: &Value, relation: Relation) -> Option<Self> {
        let position = Mark { version: value.version, epoch: value.written_ms };
        Some(Self { position, ..Self::new(name, value.id?, relation) })
    }
}

/// The effect of a [`Use`] on the erasure of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// None.
    Erase,
    /// It is not decided yet.
    Wait,
    /// The content stays.
    Spare,
}

/// An order to erase content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The content.
    pub purge: Purge,
    /// The kind.
    pub target: Target,
    /// The time on the clock of its writer, only for display.
    pub started_ms: u64,
    /// The observed part of each name that has had the content.
    pub marks: BTreeMap<RefName, Mark>,
    /// The observed version of the policy of each root.
    pub policies: BTreeMap<ObjectId, u64>,
    /// The versions of the name that other names keep.
    pub spared: BTreeSet<ObjectId>,
    /// The roots that are known only as ancestors in a chain, or that a team purges. Any other owner keeps them.
    pub inferred: BTreeSet<ObjectId>,
    /// The members that may have acknowledged names without a quorum. Nothing is erased until they respond.
    pub awaited: Vec<NodeId>,
    /// Whether a member may have content of the name that is not listed. Only release 0.17.0 reads it.
    pub needs_search: bool,
    /// Whether 0.16.0 wrote it, so that [`Purge::cutoff_ms`] replaces the observations.
    pub is_timed: bool,
}

impl Order {
    /// Converts a purge of release 0.16.0.
    pub fn timed(purge: Purge, started_ms: u64) -> Self {
        let mut order = Self { started_ms, is_timed: true, ..Self::default() };
        if let Some((name, version)) = &purge.versions {
            order.target = Target::Name(name.clone());
            order.marks.insert(name.clone(), Mark { version: *version, epoch: purge.cutoff_ms });
        }
        Self { purge, ..order }
    }

    /// Returns the name that is purged with all its versions.
    pub fn name(&self) -> Option<&RefName> {
        match &self.target {
            Target::Name(name) => Some(name),
            Target::Id | Target::Version(_) => None,
        }
    }

    /// Puts a version before the order.
    pub fn observe(&mut self, used: &Use) {
        let mark = self.marks.entry(used.name.clone()).or_default();
        match used.loser_epoch {
            Some(epoch) => mark.epoch = mark.epoch.max(epoch),
            None => mark.version = mark.version.max(used.position.version),
        }
        mark.epoch = mark.epoch.max(used.position.epoch);
    }

    /// Returns whether a version precedes the order.
    pub fn covers(&self, used: &Use) -> bool {
        let Mark { version, epoch } = used.position;
        match self.marks.get(&used.name) {
            Some(mark) if used.loser_epoch.is_some_and(|epoch| epoch <= mark.epoch) => true,
            Some(mark) => version <= mark.version && epoch <= mark.epoch,
            None => self.is_timed && epoch <= self.purge.cutoff_ms,
        }
    }

    /// Returns whether the order erases content that the rule of this name keeps.
    pub fn overrides(&self, name: &RefName) -> bool {
        match &self.target {
            Target::Id => true,
            Target::Version(own) | Target::Name(own) => own == name,
        }
    }

    /// Decides about a use of one of the roots.
    pub fn verdict(&self, used: &Use) -> Verdict {
        let is_own = self.name() == Some(&used.name);
        let is_kept = match used.relation {
            Relation::Writing => return Verdict::Wait,
            // The removal has not arrived.
            Relation::Current if is_own && self.covers(used) => return Verdict::Wait,
            Relation::Current | Relation::Promised => true,
            Relation::Base => !is_own,
            Relation::Pinned => !self.overrides(&used.name),
            Relation::Retained => !self.overrides(&used.name) || !self.covers(used),
            Relation::Old => !self.covers(used),
            Relation::Removed => self.marks.contains_key(&used.name) && !self.covers(used),
        };
        if is_kept { Verdict::Spare } else { Verdict::Erase }
    }

    /// Divides the order into records.
    pub fn split(&self, number: u64) -> Vec<(PartKey, OrderPart)> {
        let bytes = postcard::to_vec(self).expect("plain data");
        let count = u16::try_from(bytes.len().div_ceil(PART_BYTES)).unwrap_or(u16::MAX);
        let part = |(index, bytes): (u16, &[u8])| {
            (PartKey { number, index }, OrderPart { count, bytes: bytes.to_vec() })
        };
        (0..count).zip(bytes.chunks(PART_BYTES)).map(part).collect()
    }

    /// Returns an order if the table has all its records.
    pub fn assemble(table: &Table<OrderPart>, number: u64) -> Option<Self> {
        let mut bytes = Vec::new();
        for index in 0..table.get(&PartKey { number, index: 0 })?.count {
            bytes.extend(&table.get(&PartKey { number, index })?.bytes);
        }
        postcard::from_bytes(&bytes).ok()
    }
}

/// The value of a record: a part of an encoded [`Order`]. It does not expire by a clock. A member removes it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OrderPart {
    count: u16,
    bytes: Vec<u8>,
}

impl Schema for OrderPart {
    type Key = PartKey;
    /// Each record has its own digest.
    type Partition = PartKey;

    const NAME: &'static str = "purge-orders";
    const DOMAIN: &'static str = "velo/purge-order/1";
    const MAX_RECORDS: usize = 20_000;
    const MAX_RECORD_BYTES: usize = PART_BYTES + 128;
    const PAGE_RECORDS: usize = 100;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        Ok(())
    }

    fn partition(key: &PartKey) -> PartKey {
        *key
    }
}

/// The content that a member knows a name to have had.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Remains {
    /// The versions.
    pub ids: BTreeSet<ObjectId>,
    /// The uploaded objects, including replaced ones.
    pub objects: BTreeSet<BlobId>,
    /// Whether the name has had uploads, or has an open one.
    pub has_uploads: bool,
}

impl Remains {
    /// Adds those that another member knows.
    pub fn merge(&mut self, other: Self) {
        self.ids.extend(other.ids);
        self.objects.extend(other.objects);
        self.has_uploads |= other.has_uploads;
    }
}

/// The users of some content that a member knows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Users {
    /// The names.
    pub uses: BTreeSet<Use>,
    /// The content with a pin that belongs to no name.
    pub pinned: BTreeSet<ObjectId>,
    /// The version of each policy.
    pub policies: BTreeMap<ObjectId, u64>,
}

impl Users {
    /// Adds those that another member knows.
    pub fn merge(&mut self, other: Self) {
        self.uses.extend(other.uses);
        self.pinned.extend(other.pinned);
        for (id, version) in other.policies {
            let newest = self.policies.entry(id).or_default();
            *newest = version.max(*newest);
        }
    }

    /// Returns the content that has a user other than this name.
    pub fn foreign_to(&self, name: &RefName) -> BTreeSet<ObjectId> {
        let named = self.uses.iter().filter(|used| used.name != *name).map(|used| &used.id);
        named.chain(&self.pinned).chain(self.policies.keys()).copied().collect()
    }
}

/// A request about orders, since 0.17.0.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum OrderRequest {
    /// Delivers parts of orders.
    Push(Vec<Signed>),
    /// Anti-entropy for orders.
    Pull(Vec<Digest>),
    /// [`OrderResponse::Remains`].
    Remains(RefName),
    /// [`OrderResponse::Users`].
    Users {
        /// The content.
        ids: BTreeSet<ObjectId>,
        /// Whether the callee must send a [`Self::Claim`] from now on, before it points a name to this content.
        fence: bool,
    },
    /// Asks the callee to spare its copy for a name. [`OrderResponse::Claimed`].
    Claim {
        /// The name.
        name: RefName,
        /// The content.
        id: ObjectId,
        /// The version of the name before the write.
        after_version: u64,
    },
    /// Queries for how long the callee knows a purge to have existed. [`OrderResponse::AgeMs`].
    Age(u64),
}

impl OrderRequest {
    pub(super) fn within_limits(&self) -> bool {
        match self {
            Self::Push(records) => records.len() <= OrderPart::PAGE_RECORDS,
            Self::Pull(digests) => digests.len() <= OrderPart::MAX_RECORDS,
            Self::Users { ids, .. } => ids.len() <= MAX_ROOTS,
            Self::Remains(_) | Self::Claim { .. } | Self::Age(_) => true,
        }
    }
}

/// The response to an [`OrderRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum OrderResponse {
    /// The content of the name.
    Remains(Remains),
    /// The users of the content.
    Users(Users),
    /// Whether the callee has all of the content, and spares it.
    Claimed(bool),
    /// A lower bound, from monotonic clocks.
    AgeMs(u64),
}

#[cfg(test)]
mod tests {
    use velo_object::ObjectKind;

    use super::*;
    use crate::refs::TOMBSTONE_LIFETIME_MS;
    use crate::signed::tests::signer;

    fn version(name: &str, version: u64, written_ms: u64, relation: Relation) -> Use {
        let id = Some(ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"content") });
        Use::of_version(&name.parse().expect("a name"), &Value { id, version, written_ms }, relation)
            .expect("content")
    }

    #[test]
    fn only_observed_versions_are_erased_whatever_their_times() {
        let mut order = Order { target: Target::Name("own".parse().expect("a name")), ..Order::default() };
        order.observe(&version("own", 3, 9000, Relation::Removed));
        order.observe(&version("other", 2, 9000, Relation::Old));
        for (used, verdict) in [
            (version("own", 3, 9000, Relation::Retained), Verdict::Erase),
            (version("own", 3, 9000, Relation::Current), Verdict::Wait),
            (version("own", 4, 1, Relation::Old), Verdict::Spare),
            (version("own", 1, 9001, Relation::Old), Verdict::Spare),
            (Use { loser_epoch: Some(8000), ..version("own", 7, 8000, Relation::Removed) }, Verdict::Erase),
            (version("other", 2, 9000, Relation::Old), Verdict::Erase),
            (version("other", 2, 9000, Relation::Retained), Verdict::Spare),
            (version("unheard", 1, 1, Relation::Old), Verdict::Spare),
        ] {
            assert_eq!(order.verdict(&used), verdict, "{used:?}");
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        let name: RefName = "n".parse().expect("a name");
        let file = |byte| BlobId::from_bytes([byte; 32]);
        let tree = |byte| ObjectId { kind: ObjectKind::Tree, blob: file(byte) };
        let order = Order {
            purge: Purge {
                subject: "n".to_owned(),
                cutoff_ms: 1,
                versions: Some((name.clone(), 2)),
                roots: vec![tree(0xa1)],
                files: vec![file(0xa2)],
            },
            target: Target::Name(name.clone()),
            started_ms: 3,
            marks: [(name, Mark { version: 4, epoch: 5 })].into(),
            policies: [(tree(0xa3), 6)].into(),
            spared: [tree(0xa4)].into(),
            inferred: [tree(0xa5)].into(),
            awaited: vec![NodeId::from_bytes([0xa6; 32])],
            needs_search: true,
            is_timed: false,
        };
        let golden = [
            &b"\x01n\x01\x01\x01n\x02\x01\x01"[..],
            &[0xa1; 32],
            b"\x01",
            &[0xa2; 32],
            b"\x02\x01n\x03\x01\x01n\x04\x05\x01\x01",
            &[0xa3; 32],
            b"\x06\x01\x01",
            &[0xa4; 32],
            b"\x01\x01",
            &[0xa5; 32],
            b"\x01",
            &[0xa6; 32],
            b"\x01\x00",
        ]
        .concat();
        let [part] = &order.split(7)[..] else { panic!("a small order has one record") };
        // The key, the number of parts, and the length of this one.
        let header = b"\x07\x00\x01\xdd\x01";
        assert_eq!(postcard::to_vec(part).expect("plain data"), [header, &golden[..]].concat());
        assert_eq!(postcard::from_bytes(&golden), Ok(order));
    }

    #[test]
    fn an_order_counts_only_with_all_its_records_and_no_clock_expires_it() {
        let files = (0..3000u32).map(|number| BlobId::of(&number.to_le_bytes())).collect();
        let order = Order { purge: Purge { files, ..Purge::default() }, ..Order::default() };
        let mut table = Table::default();
        for (key, part) in order.split(u64::MAX) {
            assert_eq!(Order::assemble(&table, u64::MAX), None);
            table.insert(table.sign([0; 32], key, Some(part), &signer(), 1000).expect("within the limits"));
        }
        table.expire(10 * TOMBSTONE_LIFETIME_MS);
        assert_eq!(Order::assemble(&table, u64::MAX), Some(order));
    }
}
