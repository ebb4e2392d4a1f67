//! Splits the keys of the bucket `velo` into a name and a key relative to it.

use velo_object::tree::check_path;
use velo_peers::refs::{RefName, is_internal};
use velo_peers::uploads::key_path;

use super::error::UploadError;

/// Checks that a key can be written.
pub(crate) fn check_key(key: &str) -> Result<(), UploadError> {
    split_writable(key).map(drop)
}

/// Returns the name that a write of this key changes.
pub(crate) fn writable_name(key: &str) -> Option<RefName> {
    Some(split_writable(key).ok()??.0)
}

/// Splits a key after its tag. Returns `None` for a folder marker above all names, which is not stored.
pub(super) fn split_writable(key: &str) -> Result<Option<(RefName, &str)>, UploadError> {
    let Some(tag) = key.find(':') else {
        let reason =
            format!("`{key}` has no tag: upload to NAME:TAG/PATH, such as models/llama-3:v2/config.json");
        return if key.ends_with('/') { Ok(None) } else { Err(UploadError::Invalid(reason)) };
    };
    let (name, relative) = key.split_at(key[tag..].find('/').map_or(key.len(), |slash| tag + slash));
    let name = name.parse::<RefName>().map_err(|error| UploadError::Invalid(error.to_string()))?;
    if is_internal(name.as_str()) {
        return Err(UploadError::Reserved(name));
    }
    if relative.len() > 1 {
        let path = key_path(relative);
        check_path(path.as_bytes())
            .map_err(|reason| UploadError::Invalid(format!("`{path}` is not a valid file name: {reason}")))?;
    }
    Ok(Some((name, relative)))
}

/// Returns the possible splits of a key for a read, shortest name first. These names need no tag.
pub(super) fn splits(key: &str) -> Vec<(RefName, &str)> {
    let ends = key.match_indices('/').map(|(index, _)| index).chain([key.len()]);
    let splits = ends.map(|end| key.split_at(end)).filter(|(name, _)| !is_internal(name));
    splits.filter_map(|(name, relative)| Some((name.parse().ok()?, relative))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_keys_into_name_and_path_after_the_tag() {
        for (name, relative) in [("models/a:1", "/sub dir/x:y"), ("a:1", ""), ("a:1", "/"), ("a:1", "/b/")] {
            let key = format!("{name}{relative}");
            assert_eq!(split_writable(&key).expect("valid"), Some((name.parse().expect("a name"), relative)));
        }
        assert!(matches!(split_writable("data/"), Ok(None)));
        for invalid in ["a/b", "a:1//", "a:1/../x", "a:1//x", "a b:1/x", ":1/x", "a/x:"] {
            assert!(matches!(check_key(invalid), Err(UploadError::Invalid(_))), "{invalid}");
        }
        for internal in ["repositories/a:1/x", "deltas/a:1"] {
            assert!(matches!(check_key(internal), Err(UploadError::Reserved(_))), "{internal}");
        }
    }
}
