//! The keys of the manifest. One listing gives all versions with their states.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use velo_object::ObjectId;
use velo_order::Order as _;
use velo_peers::backup::BackupPolicy;
use velo_peers::refs::{RefName, Value};

/// The beginning of all these keys.
pub(crate) const CLUSTERS: &str = "velo-backup-1/clusters/";

/// The ends of the keys of an entry. A time follows [`RELEASED`] and [`DIVERGED`].
pub(crate) const RECORD: &str = "json";
pub(crate) const SAVED: &str = "saved";
pub(crate) const DAMAGED: &str = "damaged";
pub(crate) const RELEASED: &str = "released-";
pub(crate) const DIVERGED: &str = "diverged-";

/// One attempt to back a version up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) cluster: String,
    pub(crate) name: RefName,
    pub(crate) version: u64,
    pub(crate) written_ms: u64,
    pub(crate) id: ObjectId,
    /// A random number, so that a version that is saved again after its release has other keys.
    pub(crate) nonce: u32,
    /// The ends of its keys.
    pub(crate) suffixes: Vec<String>,
}

pub(crate) fn is_cluster_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Entry {
    pub(crate) fn key(&self, suffix: &str) -> String {
        let Self { cluster, name, version, written_ms, nonce, .. } = self;
        let id = self.id.to_string().replace(':', "_");
        format!("{CLUSTERS}{cluster}/names/{name}/@{version}-{written_ms}-{id}-{nonce:08x}.{suffix}")
    }

    fn parse(key: &str) -> Option<Self> {
        let (cluster, rest) = key.strip_prefix(CLUSTERS)?.split_once("/names/")?;
        let (name, rest) = rest.split_once("/@")?;
        let (stem, suffix) = rest.split_once('.')?;
        let mut fields = stem.split('-');
        let entry = Self {
            cluster: cluster.to_owned(),
            name: name.parse().ok().filter(BackupPolicy::can_cover)?,
            version: fields.next()?.parse().ok()?,
            written_ms: fields.next()?.parse().ok()?,
            id: fields.next()?.replace('_', ":").parse().ok()?,
            nonce: u32::from_str_radix(fields.next()?, 16).ok()?,
            suffixes: vec![suffix.to_owned()],
        };
        let is_known = [RECORD, SAVED, DAMAGED].contains(&suffix)
            || entry.released_ms().or(entry.diverged_ms()).is_some();
        (is_known && is_cluster_id(cluster) && entry.key(suffix) == key).then_some(entry)
    }

    /// Combines keys into entries, ordered by cluster and name, the newest first. Other keys are ignored.
    pub(crate) fn of_keys<'a>(keys: impl Iterator<Item = &'a str>) -> Vec<Self> {
        let mut entries: BTreeMap<_, Self> = BTreeMap::new();
        for found in keys.filter_map(Self::parse) {
            let order = (
                found.cluster.clone(),
                found.name.clone(),
                Reverse((found.version, found.written_ms)),
                found.id,
                found.nonce,
            );
            entries
                .entry(order)
                .and_modify(|entry| entry.suffixes.extend_from_slice(&found.suffixes))
                .or_insert(found);
        }
        // Release 0.17.0 leaves this mark behind when it deletes an entry.
        entries.retain(|_, entry| !entry.suffixes.iter().all(|suffix| suffix.starts_with(DIVERGED)));
        entries.into_values().collect()
    }

    pub(crate) fn has(&self, suffix: &str) -> bool {
        self.suffixes.iter().any(|own| own == suffix)
    }

    fn time_of(&self, mark: &str) -> Option<u64> {
        self.suffixes.iter().filter_map(|suffix| suffix.strip_prefix(mark)?.parse().ok()).min()
    }

    pub(crate) fn released_ms(&self) -> Option<u64> {
        self.time_of(RELEASED)
    }

    /// Returns the time at which its cluster found that it belongs to another history of the name.
    pub(crate) fn diverged_ms(&self) -> Option<u64> {
        self.time_of(DIVERGED)
    }

    pub(crate) fn is_released(&self) -> bool {
        self.released_ms().is_some()
    }

    /// Returns whether its objects are in the origin, and stay there.
    pub(crate) fn is_saved(&self) -> bool {
        self.has(RECORD) && self.has(SAVED) && !self.is_released()
    }

    /// Returns whether it was saved, but something else than Velo has deleted its record.
    pub(crate) fn lacks_record(&self) -> bool {
        self.has(SAVED) && !self.has(RECORD) && !self.is_released() && self.diverged_ms().is_none()
    }

    /// Returns whether a restore brings it back as a version of its name.
    pub(crate) fn is_in_history(&self) -> bool {
        self.is_saved() && self.diverged_ms().is_none()
    }

    /// Returns whether it was such a version until its release.
    pub(crate) fn was_in_history(&self) -> bool {
        self.has(SAVED) && self.is_released() && self.diverged_ms().is_none()
    }

    pub(crate) fn value(&self) -> Value {
        Value { id: Some(self.id), version: self.version, written_ms: self.written_ms }
    }

    pub(crate) fn label(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }
}

/// Returns one saved entry for each version of a name, the newest first.
pub(crate) fn saved(entries: &[Entry]) -> Vec<&Entry> {
    let mut saved = Vec::from_iter(entries.iter().filter(|entry| entry.is_in_history()));
    saved.dedup_by_key(|entry| entry.version);
    saved
}

/// Like [`saved`], with the versions whose records are missing. Their keys have their ids.
pub(crate) fn restorable(entries: &[Entry]) -> Vec<&Entry> {
    let mut entries =
        Vec::from_iter(entries.iter().filter(|entry| entry.is_in_history() || entry.lacks_record()));
    entries.order_by_key(|entry| (Reverse((entry.version, entry.written_ms)), entry.lacks_record()));
    entries.dedup_by_key(|entry| entry.version);
    entries
}

/// Returns one entry for each saved version of the other histories of a name, also if its record is missing.
pub(crate) fn diverged(entries: &[Entry]) -> Vec<&Entry> {
    let is_diverged =
        |entry: &&Entry| entry.has(SAVED) && !entry.is_released() && entry.diverged_ms().is_some();
    let mut diverged = Vec::from_iter(entries.iter().filter(is_diverged));
    diverged.dedup_by_key(|entry| entry.value());
    diverged
}

/// Splits entries into those of each name.
pub(crate) fn by_name(entries: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    entries.chunk_by(|a, b| (&a.cluster, &a.name) == (&b.cluster, &b.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stem(version: u64) -> String {
        format!(
            "velo-backup-1/clusters/{:064}/names/a/names/b.c:d/@{version}-1700000000000-tree_{:064}-0000002a",
            1, 2
        )
    }

    #[test]
    fn the_keys_of_format_1_give_the_saved_versions() {
        let keys = [
            (9, "json"),
            (9, "saved"),
            (10, "json"),
            (10, "saved"),
            (11, "json"),
            (8, "json"),
            (8, "saved"),
            (8, "released-5"),
            (7, "saved"),
            (5, "json"),
            (5, "saved"),
            (5, "diverged-6"),
            (4, "diverged-6"),
            (6, "json.bak"),
        ];
        let keys = keys.map(|(version, suffix)| format!("{}.{suffix}", stem(version)));
        let entries = Entry::of_keys(keys.iter().map(String::as_str));
        assert_eq!(entries.len(), 6);
        assert_eq!(Vec::from_iter(diverged(&entries).iter().map(|entry| entry.version)), [5]);
        assert_eq!(
            Vec::from_iter(saved(&entries).into_iter().map(Entry::label)),
            ["a/names/b.c:d@10", "a/names/b.c:d@9"]
        );
    }

    #[test]
    fn no_edit_of_a_key_stands_for_another_key() {
        let key = format!("{}.released-5", stem(7));
        for at in 0..key.len() {
            for inserted in ["", "0", "+", "-", ".", "/", "/../", "@", "A", "é"] {
                let edited = [&key[..at], inserted, &key[at + 1..]].concat();
                if let Some(entry) = Entry::parse(&edited) {
                    assert_eq!(entry.key(&entry.suffixes[0]), edited);
                    assert!(!edited.contains("/../"));
                }
            }
        }
    }
}
