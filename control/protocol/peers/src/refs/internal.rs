//! The names that Velo creates for itself. Listings show them only if their prefix is requested.

use velo_object::BlobId;

/// Prefix of the names of deltas.
pub const DELTAS: &str = "deltas/";
/// Prefix of the names of repository logs.
pub const REPOSITORIES: &str = "repositories/";
/// Prefix of the names of mount profiles. The tree's id follows in hexadecimal.
pub const PROFILES: &str = "profiles/";
/// Prefix of the names of packages and their builders. It is below [`DELTAS`], which 0.14.0 already reserves:
/// any other prefix may have names of users, and S3 clients could write to it through a node of 0.14.0.
pub const ENVIRONMENTS: &str = "deltas/envs/";
/// Prefix of the decisions about repositories. They have the form of packages, which are the only internal names that
/// voters of 0.16.0 order.
pub const REPOSITORY_DECISIONS: &str = "deltas/envs/repositories/";

/// Returns whether Velo manages this name.
pub fn is_internal(name: &str) -> bool {
    let is_profile = |rest: &str| BlobId::from_hex(rest).is_ok();
    [DELTAS, REPOSITORIES].iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix(PROFILES).is_some_and(is_profile)
}

/// Returns whether this is the name of a package or of its builder. These end with a key in hexadecimal.
pub fn is_package(name: &str) -> bool {
    has_key(name) && !name.starts_with(REPOSITORY_DECISIONS)
}

fn has_key(name: &str) -> bool {
    let key = name.strip_prefix(ENVIRONMENTS).and_then(|rest| rest.rsplit_once(':'));
    key.is_some_and(|(_, key)| BlobId::from_hex(key).is_ok())
}

/// Returns whether one node orders the changes of this internal name, instead of the voters.
pub fn has_single_writer(name: &str) -> bool {
    is_internal(name) && !has_key(name)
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
            (&*format!("envs/training:{tree}"), false),
            ("models/deltas/x", false),
        ] {
            assert_eq!(is_internal(name), internal, "{name}");
        }
    }

    #[test]
    fn packages_are_internal_but_any_node_writes_them() {
        let name = format!("{ENVIRONMENTS}python-six-1.17.0:{}", BlobId::of(b"a key").to_hex());
        assert!(is_package(&name) && is_internal(&name) && !has_single_writer(&name));
        assert!(has_single_writer("deltas/envs/other"));
    }
}
