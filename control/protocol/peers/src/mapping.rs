//! Signed mappings from URLs to content, and the rule for their expiry.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId};

use crate::payloads::SourceFile;
use crate::signed::{Signed, Statement};

/// Maximum number of entries in a node's table of URLs.
pub const MAX_MAPPINGS: usize = 100_000;

/// One version of a file, and the content that it had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// The cluster id.
    pub cluster: [u8; 32],
    /// The file and its version.
    pub file: SourceFile,
    /// Its content.
    pub blob: BlobId,
    /// Its size.
    pub size_bytes: u64,
    /// When it was read.
    pub read_ms: u64,
    /// Attestations of the nodes that spot-checked a file without a digest. For a file of several readers, also one
    /// of each reader.
    pub attestations: Vec<Signed>,
}

impl Statement for Mapping {
    const DOMAIN: &'static str = "velo mapping of a URL, version 2";
}

/// Returns the keys to remove from the table of URLs. A URL without a mapping is read again when it is
/// requested.
///
/// A mapping is useless once its signer or an attesting node is no longer `trusted`. If more than
/// [`MAX_MAPPINGS`] entries remain, the oldest are removed until a quarter of the table is free. Entries that
/// are not mappings (the trees of listings) count as the oldest.
pub fn expired_keys<'a>(
    entries: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    now_ms: u64,
    trusted: impl Fn(&NodeId) -> bool,
) -> Vec<&'a [u8]> {
    let mut expired = Vec::new();
    let mut by_age = Vec::new();
    for (key, value) in entries {
        // Signatures are verified before a mapping is stored and before it is used.
        let signed = postcard::from_bytes::<Signed>(value).ok();
        let Some((mapping, signed)) =
            signed.and_then(|signed| Some((signed.decode_unverified::<Mapping>().ok()?, signed)))
        else {
            by_age.push((0, key));
            continue;
        };
        if mapping.attestations.iter().chain([&signed]).all(|statement| trusted(&statement.signer)) {
            by_age.push((mapping.read_ms.min(now_ms), key));
        } else {
            expired.push(key);
        }
    }
    if by_age.len() > MAX_MAPPINGS {
        by_age.sort();
        expired.extend(by_age[..by_age.len() - MAX_MAPPINGS * 3 / 4].iter().map(|(_, key)| *key));
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payloads::Version;
    use crate::signed::Signer;
    use crate::signed::tests::signer;

    fn mapping(by: &Signer, read_ms: u64, attestations: Vec<Signed>) -> Signed {
        let url = "https://example.com/a".to_owned();
        let version = Version::Sha256([1; 32]);
        let file = SourceFile { url, version, size_bytes: None, ranges: true, part: None };
        by.sign(&Mapping {
            cluster: [0; 32],
            file,
            blob: BlobId::of(b"a"),
            size_bytes: 1,
            read_ms,
            attestations,
        })
    }

    fn stored(signed: &Signed) -> Vec<u8> {
        postcard::to_vec(signed).expect("plain data")
    }

    #[test]
    fn mappings_of_untrusted_nodes_expire() {
        let member = signer();
        let outsider = signer();
        let untrusted = mapping(&outsider, 1, vec![]);
        let entries = [
            ("good", stored(&mapping(&member, 1, vec![mapping(&member, 1, vec![])]))),
            ("signer", stored(&untrusted)),
            ("voucher", stored(&mapping(&member, 1, vec![untrusted]))),
            ("listing", vec![7; 32]),
        ];
        let entries = entries.iter().map(|(key, value)| (key.as_bytes(), &value[..]));
        assert_eq!(expired_keys(entries, 2, |node| *node == member.public()), [&b"signer"[..], b"voucher"]);
    }

    #[test]
    fn the_oldest_entries_leave_a_full_table() {
        let member = signer();
        let [old, new] = [1, 2].map(|read_ms| stored(&mapping(&member, read_ms, vec![])));
        let table = |listings: usize| {
            let listings = std::iter::repeat_n((&b"listing"[..], &[7; 32][..]), listings);
            let recent = std::iter::repeat_n((&b"new"[..], &new[..]), MAX_MAPPINGS * 3 / 4);
            recent.chain([(&b"old"[..], &old[..])]).chain(listings)
        };
        assert!(expired_keys(table(MAX_MAPPINGS / 4 - 1), 2, |_| true).is_empty());
        let expired = expired_keys(table(MAX_MAPPINGS / 4), 2, |_| true);
        assert_eq!((expired.len(), expired.last()), (MAX_MAPPINGS / 4 + 1, Some(&&b"old"[..])));
    }
}
