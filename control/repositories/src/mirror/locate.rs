//! Finds the URL of a repository that no source covers, such as a submodule beside a mirror.

use velo_git::RemoteUrl;

/// The place of such a repository.
#[derive(Debug, PartialEq, Eq)]
pub enum Place {
    /// Its path starts like that of a source, so its callers mean that forge.
    Beside(String),
    /// All sources are on one forge, but nothing shows that the caller's credentials are meant for it.
    Guessed(String),
}

/// Returns the number of leading segments that a path shares with a source's name, and its URL at that forge.
fn resolve(path: &[&str], name: &str, url: &str) -> Option<(usize, String)> {
    let (RemoteUrl { origin, path: base, .. }, name) =
        (RemoteUrl::parse(url)?, Vec::from_iter(name.split('/')));
    let folders = &path[..path.len() - 1];
    let shared = name.iter().zip(folders).take_while(|(one, other)| one.eq_ignore_ascii_case(other)).count();
    let base: Vec<_> = base.split('/').filter(|segment| !segment.is_empty()).collect();
    let kept = base.len().checked_sub(name.len() - shared)?;
    Some((shared, format!("{origin}/{}", [&base[..kept], &path[shared..]].concat().join("/"))))
}

/// Locates a path, given the name and URL of each source. Returns `None` if the closest sources disagree.
pub(super) fn locate(path: &str, sources: &[(String, String)]) -> Option<Place> {
    let path: Vec<_> = path.trim_matches('/').split('/').collect();
    let found: Vec<_> = sources.iter().map(|(name, url)| resolve(&path, name, url)).collect();
    let (shared, url) = found.iter().flatten().max_by_key(|(shared, _)| *shared)?.clone();
    let agrees = |other: &Option<(usize, String)>| {
        other
            .as_ref()
            .map_or(shared > 0, |(count, other)| *count < shared || other.eq_ignore_ascii_case(&url))
    };
    found.iter().all(agrees).then_some(if shared > 0 { Place::Beside(url) } else { Place::Guessed(url) })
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
        let beside = |url: &str| Some(Place::Beside(url.to_owned()));
        assert_eq!(locate("/team/Lib.git", &sources), beside("https://a/Team/Lib.git"));
        assert_eq!(locate("/lab/lib.git", &sources[..2]), beside("https://b/group/sub/lib.git"));
        assert_eq!(locate("/lab/lib.git", &sources), None);
        assert_eq!(
            locate("/other/lib.git", &sources[..1]),
            Some(Place::Guessed("https://a/other/lib.git".to_owned()))
        );
        assert_eq!((locate("/other/lib.git", &sources), locate("/", &[])), (None, None));
    }
}
