//! Maps repository ids to names of the cluster, and checks the access key for those names.
//!
//! Clients allow one slash in an id, so the folders of a name join the prefix with dots: with the prefix
//! `velo`, the name `model` is `velo/model`, and `team/model` is `velo.team/model`.

use super::Repo;

/// The settings `hub.names_*`.
pub struct Namespace {
    prefix: String,
    /// Hashes are compared in constant time.
    key: Option<blake3::Hash>,
    without_key: bool,
}

impl Namespace {
    pub(super) fn new(config: &velo_config::Hub) -> Self {
        let key = (!config.names_key.is_empty()).then(|| blake3::hash(config.names_key.as_bytes()));
        Self { prefix: config.names_prefix.clone(), key, without_key: config.names_without_key }
    }

    /// The name for a repository, without a tag. None for a repository of the real hub.
    pub fn name(&self, repo: &Repo) -> Option<String> {
        let (owner, last) = repo.name.split_once('/')?;
        let mut parts = owner.split('.');
        // Ignore case as the hub does, so that a differently cased prefix is not forwarded to it.
        let is_own = !self.prefix.is_empty() && parts.next()?.eq_ignore_ascii_case(&self.prefix);
        is_own.then(|| parts.chain([last]).collect::<Vec<_>>().join("/"))
    }

    /// Whether a token is the key, which must not reach the real hub.
    pub fn is_key(&self, token: Option<&str>) -> bool {
        token.is_some_and(|token| self.key == Some(blake3::hash(token.as_bytes())))
    }

    /// Whether everybody may read the names.
    pub fn is_open(&self) -> bool {
        self.key.is_none() && self.without_key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_under_the_prefix_are_names() {
        let name = |prefix: &str, id| {
            let config = velo_config::Hub { names_prefix: prefix.to_owned(), ..Default::default() };
            Namespace::new(&config).name(&Repo::new(velo_api::HubKind::Models, id).expect("an id"))
        };
        assert_eq!(name("velo", "velo/llama-3.1").as_deref(), Some("llama-3.1"));
        assert_eq!(name("velo", "Velo.a.B/c").as_deref(), Some("a/B/c"));
        for (prefix, id) in [("velo", "velocity/a"), ("velo", "a/velo"), ("velo", "velo"), ("", ".a/b")] {
            assert_eq!(name(prefix, id), None, "{id}");
        }
    }
}
