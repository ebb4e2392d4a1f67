//! The names that Velo creates for itself. Listings show them only if their prefix is requested.

use velo_object::BlobId;

/// Prefix of the names of deltas.
pub const DELTAS: &str = "deltas/";
/// Prefix of the names of repository logs.
pub const REPOSITORIES: &str = "repositories/";
/// Prefix of the names of mount profiles. The tree's id follows in hexadecimal.
pub const PROFILES: &str = "profiles/";

/// Returns whether Velo manages this name.
pub fn is_internal(name: &str) -> bool {
    let is_profile = |rest: &str| BlobId::from_hex(rest).is_ok();
    [DELTAS, REPOSITORIES].iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix(PROFILES).is_some_and(is_profile)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_profiles_of_tree_ids_are_internal() {
        let tree = BlobId::of(b"a tree").to_hex();
        for (name, internal) in [
            ("deltas/a/b", true),
            ("repositories/website", true),
            (&*format!("profiles/{tree}"), true),
            ("profiles/alice", false),
            ("models/deltas/x", false),
        ] {
            assert_eq!(is_internal(name), internal, "{name}");
        }
    }
}
