//! The tables that velod stores for the control service: members, names and each [`crate::table`]. They are
//! read at the start.
//!
//! A value that this node has verified is stored with a 16-byte MAC at its end, which decoders ignore.
//! Signatures are checked again only for values without a valid MAC (for example from an earlier release), so
//! a start with 100,000 names is fast.
//!
//! Tables that change often are kept by velod so that a node has one database and one way to flush it.
//! Secrets, and data that must be readable without velod, are files.

use velo_object::NodeId;
use velo_peers::membership::{CheckedMember, Roster};
use velo_peers::refs::{RefState, Refs};
use velo_peers::signed::{self, Signed, Signer};

use crate::velod::{Velod, VelodError};

/// The table of members: node → signed record.
pub(crate) const MEMBERS: &str = "members";
/// The table of names: name → record.
pub const REFS: &str = "refs";
/// The table of single values, such as the gossip key.
pub(crate) const CLUSTER: &str = "cluster";

const MAC_BYTES: usize = 16;

/// A MAC key for verified values, derived from the node's private key.
pub(crate) struct MacKey([u8; 32]);

impl std::fmt::Debug for MacKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MacKey")
    }
}

impl MacKey {
    pub(crate) fn new(signer: &Signer) -> Self {
        Self(signer.derive_secret("seal of checked values in the book"))
    }

    fn mac(&self, table: &str, value: &[u8]) -> [u8; MAC_BYTES] {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(table.as_bytes()).update(&[0]).update(value);
        let mut tag = [0; MAC_BYTES];
        tag.copy_from_slice(&hasher.finalize().as_bytes()[..MAC_BYTES]);
        tag
    }

    /// Appends the MAC to a value.
    pub(crate) fn append(&self, table: &str, mut value: Vec<u8>) -> Vec<u8> {
        let tag = self.mac(table, &value);
        value.extend_from_slice(&tag);
        value
    }

    /// Returns whether a stored value has a valid MAC.
    fn verify(&self, table: &str, value: &[u8]) -> bool {
        value.split_last_chunk::<MAC_BYTES>().is_some_and(|(value, tag)| *tag == self.mac(table, value))
    }
}

/// The stored state of the cluster.
#[derive(Debug)]
pub(crate) struct StoredState {
    pub(crate) refs: Refs,
    pub(crate) roster: Roster,
}

/// Loads the stored state. Skips invalid records and revoked members.
pub(crate) async fn load(
    velod: &Velod,
    mac_key: &MacKey,
    cluster: &[u8; 32],
    revoked: impl Fn(&NodeId) -> bool,
) -> Result<StoredState, VelodError> {
    let mut refs = Refs::new(*cluster);
    let entries = velod.metadata_scan(REFS).await?;
    let values: Vec<_> = entries.iter().map(|(_, value)| (&value[..], mac_key.verify(REFS, value))).collect();
    for ((key, _), state) in entries.iter().zip(RefState::decode_all(&values, cluster)) {
        match state {
            Ok(state) => refs.restore(state),
            Err(error) => {
                tracing::warn!(name = %String::from_utf8_lossy(key), error, "skipped a stored name");
            }
        }
    }
    let mut roster = Roster::default();
    for opened in signed::open_unless_verified(load_signed(velod, mac_key, MEMBERS).await?) {
        let opened = opened.map_err(|error| error.to_string());
        let member =
            opened.and_then(|(record, signed)| CheckedMember::from_verified(record, signed, cluster));
        match member {
            Ok(member) if !revoked(&member.node()) => _ = roster.merge(&member),
            Ok(_) => {}
            Err(error) => tracing::warn!(error, "skipped a stored member"),
        }
    }
    Ok(StoredState { refs, roster })
}

/// Loads a table of signed statements. A statement's flag is true if its MAC is valid.
pub(crate) async fn load_signed(
    velod: &Velod,
    mac_key: &MacKey,
    table: &str,
) -> Result<Vec<(Signed, bool)>, VelodError> {
    let mut statements = Vec::new();
    for (_, value) in velod.metadata_scan(table).await? {
        match postcard::from_bytes(&value) {
            Ok(signed) => statements.push((signed, mac_key.verify(table, &value))),
            Err(error) => tracing::warn!(table, ?error, "skipped a stored record"),
        }
    }
    Ok(statements)
}

#[cfg(test)]
mod tests {
    use velo_authority::testing::signer;

    use super::*;

    #[test]
    fn mac_is_bound_to_node_table_and_value() {
        let key = MacKey::new(&signer());
        let other_key = MacKey::new(&signer());
        let tagged = key.append(REFS, b"value".to_vec());
        assert!(key.verify(REFS, &tagged) && tagged.starts_with(b"value"));
        assert!(!key.verify(MEMBERS, &tagged) && !other_key.verify(REFS, &tagged));
        assert!(!key.verify(REFS, b"value") && !key.verify(REFS, b""));
        for index in 0..tagged.len() {
            let mut changed = tagged.clone();
            changed[index] ^= 1;
            assert!(!key.verify(REFS, &changed), "byte {index}");
        }
    }
}
