//! Finds the URL of a repository that no source covers, such as a submodule beside a mirror.

use velo_git::RemoteUrl;

/// Returns the number of leading segments that a path shares with a source's name, and its URL at that forge.
fn resolve(path: &[&str], name: &str, url: &str) -> Option<(usize, String)> {
    let RemoteUrl { origin, path: base, .. } = RemoteUrl::parse(url)?;
    let name = Vec::from_iter(name.split('/'));
    let folders = &path[..path.len() - 1];
    let shared = name.iter().zip(folders).take_while(|(one, other)| one.eq_ignore_ascii_case(other)).count();
    let base: Vec<_> = base.split('/').filter(|segment| !segment.is_empty()).collect();
    let kept = base.len().checked_sub(name.len() - shared)?;
    Some((shared, format!("{origin}/{}", [&base[..kept], &path[shared..]].concat().join("/"))))
}

/// Returns the URL for a path, given the name and URL of each source. Returns `None` unless the path is in the folder of
/// a source and the closest sources agree, because the caller's credentials may then be meant for another forge.
pub(super) fn locate(path: &str, sources: &[(String, String)]) -> Option<String> {
    let path: Vec<_> = path.trim_matches('/').split('/').collect();
    let found: Vec<_> = sources.iter().filter_map(|(name, url)| resolve(&path, name, url)).collect();
    let (shared, url) = found.iter().max_by_key(|(shared, _)| *shared).filter(|(shared, _)| *shared > 0)?;
    found.iter().all(|(count, other)| count < shared || other.eq_ignore_ascii_case(url)).then(|| url.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_belongs_to_the_forge_of_the_closest_source() {
        let sources = [
            ("team/app", "https://a/Team/app.git"),
            ("lab/app", "https://b/group/sub/app.git"),
            ("lab/x", "https://c/o/x"),
        ];
        let sources = sources.map(|(name, url)| (name.to_owned(), url.to_owned()));
        let beside = |url: &str| Some(url.to_owned());
        assert_eq!(locate("/team/Lib.git", &sources), beside("https://a/Team/Lib.git"));
        assert_eq!(locate("/lab/lib.git", &sources[..2]), beside("https://b/group/sub/lib.git"));
        assert_eq!(locate("/lab/lib.git", &sources), None);
        assert_eq!((locate("/other/lib.git", &sources[..1]), locate("/", &[])), (None, None));
    }
}
