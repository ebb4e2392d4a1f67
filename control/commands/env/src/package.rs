//! The identity of a build: a package, and the hash of everything that determines its files.

use velo_object::BlobId;
use velo_peers::refs::ENVIRONMENTS;

/// Change the number when equal inputs start to give other files.
const KEY_CONTEXT: &str = "velo env package 2";
const MAX_TITLE_CHARS: usize = 100;

/// A unit that is built once and stored as one tree.
#[derive(Debug, Clone)]
pub struct Package {
    /// Identifies the package within its environment, and in `velo.lock`.
    pub label: String,
    pub key: BlobId,
    /// The name in the cluster, such as `deltas/envs/python-numpy-2.1.0:KEY`.
    pub name: String,
    pub kind: Kind,
}

/// The origin of a package's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// They follow from the lock file.
    Archive,
    /// They are those of a wheel. An empty tree says that the platform has none.
    Wheel,
    /// They come from a compiler or an install script, so another run can give others.
    Build,
}

impl Package {
    /// `title` makes the name readable, and must start with a letter.
    pub fn new(kind: Kind, label: &str, title: &str, inputs: &[&str]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(KEY_CONTEXT);
        for input in [title].iter().chain(inputs) {
            hasher.update(&(input.len() as u64).to_le_bytes()).update(input.as_bytes());
        }
        let key = BlobId::from_bytes(hasher.finalize().into());
        let words = title.split(|c: char| !c.is_ascii_alphanumeric() && c != '.').filter(|w| !w.is_empty());
        let title = words.collect::<Vec<_>>().join("-");
        Self {
            label: label.into(),
            kind,
            key,
            name: format!("{ENVIRONMENTS}{title:.MAX_TITLE_CHARS$}:{}", key.to_hex()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_separate_their_inputs_and_names_stay_valid() {
        let package = Package::new(Kind::Archive, "a", "npm @types/node 1.0+x", &["ab", "c"]);
        assert!(package.name.starts_with("deltas/envs/npm-types-node-1.0-x:"));
        assert_eq!(package.key, Package::new(Kind::Archive, "b", "npm @types/node 1.0+x", &["ab", "c"]).key);
        assert_ne!(package.key, Package::new(Kind::Archive, "a", "npm @types/node 1.0+x", &["a", "bc"]).key);
        assert!(Package::new(Kind::Archive, "a", &"xä".repeat(300), &[]).name.len() <= 200);
    }
}
