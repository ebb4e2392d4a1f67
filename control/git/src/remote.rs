//! The URLs, credentials and refs of remote repositories.

use std::fs::File;
use std::path::Path;

use crate::error::io_error;
use crate::hook::{shell_quote, write};
use crate::refs::encode_name;
use crate::{Git, GitError, Refs, check_ref_name};

/// The HTTP address of a repository on a forge.
#[derive(Debug, PartialEq, Eq)]
pub struct RemoteUrl<'a> {
    /// Scheme, host and port.
    pub origin: String,
    /// The percent-encoded `USER[:PASSWORD]` of an HTTP URL.
    pub credentials: Option<&'a str>,
    /// The path, without surrounding slashes.
    pub path: &'a str,
}

impl<'a> RemoteUrl<'a> {
    /// Parses any network URL of Git. Those of SSH and the Git protocol become HTTPS on the same host.
    pub fn parse(url: &'a str) -> Option<Self> {
        let (scheme, (authority, path)) = match url.split_once("://") {
            Some((scheme, rest)) => (scheme, rest.split_once('/').unwrap_or((rest, ""))),
            None => ("ssh", url.split_once(':').filter(|(host, _)| !host.contains('/'))?),
        };
        let (user, host) =
            authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
        let (origin, credentials) = match scheme {
            "http" | "https" => (format!("{scheme}://{host}"), user),
            "ssh" | "git" | "git+ssh" | "ssh+git" => {
                let without_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
                (format!("https://{}", without_port.map_or(host, |(host, _)| host)), None)
            }
            _ => return None,
        };
        (!host.is_empty()).then_some(Self { origin, credentials, path: path.trim_matches('/') })
    }

    /// Returns the URL without credentials.
    pub fn public(&self) -> String {
        format!("{}/{}", self.origin, self.path).trim_end_matches('/').to_owned()
    }
}

/// Stores the credentials of `url`, if any, in a file beside `repository` that only this user can read. Returns
/// the URL without them, and the value of `credential.helper` that supplies them.
///
/// # Errors
/// [`GitError::Io`].
pub fn store_credentials(repository: &Path, url: &str) -> Result<Option<(String, String)>, GitError> {
    let Some(url) = RemoteUrl::parse(url) else { return Ok(None) };
    let Some(credentials) = url.credentials else { return Ok(None) };
    let separator = if credentials.contains(':') { "" } else { ":" };
    let line = url.origin.replacen("://", &format!("://{credentials}{separator}@"), 1) + "\n";
    let path =
        std::path::absolute(repository.with_extension("git+credentials")).map_err(io_error(repository))?;
    write(&path, line.as_bytes(), 0o600, File::sync_all).map_err(io_error(&path))?;
    Ok(Some((url.public(), format!("store --file {}", String::from_utf8_lossy(&shell_quote(&path))))))
}

/// Moves the credentials that earlier releases left in the URL of `origin` out of the configuration.
///
/// # Errors
/// [`GitError`].
pub fn move_credentials(git: &Git) -> Result<(), GitError> {
    if !std::fs::read(git.dir().join("config")).is_ok_and(|text| text.contains(&b'@')) {
        return Ok(());
    }
    let url = git.run_line(&["config", "--local", "--get", "remote.origin.url"]).unwrap_or_default();
    if let Some((url, helper)) = store_credentials(git.dir(), &url)? {
        git.run_line(&["config", "--local", "--add", "credential.helper", &helper])?;
        git.run_line(&["config", "--local", "remote.origin.url", &url])?;
    }
    Ok(())
}

/// The state of a remote repository.
#[derive(Debug, Default)]
pub struct RemoteRefs {
    /// Its refs, without those that Velo reserves.
    pub refs: Refs,
    /// The target of HEAD, if it has one.
    pub head: Option<String>,
}

impl RemoteRefs {
    /// Parses the output of `git ls-remote --symref`.
    pub fn parse(output: &[u8]) -> Self {
        let mut remote = Self::default();
        for line in output.split(|byte| *byte == b'\n') {
            let mut fields = line.splitn(2, |byte| *byte == b'\t');
            let (Some(Ok(value)), Some(name)) = (fields.next().map(std::str::from_utf8), fields.next())
            else {
                continue;
            };
            if let Some(target) = value.strip_prefix("ref: ").filter(|_| name == b"HEAD") {
                remote.head = check_ref_name(target).is_ok().then(|| target.to_owned());
            } else if let Ok(oid) = value.parse()
                && !name.starts_with(b"refs/velo/")
            {
                remote.refs.insert(encode_name(name), oid);
            }
        }
        remote.refs.retain(|name, _| check_ref_name(name).is_ok());
        remote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_url_forms_lead_to_https() {
        for url in ["https://u:p@h/o/r/", "git@h:o/r", "h:/o/r", "ssh://git@h:2222/o/r", "git://h/o/r"] {
            assert_eq!(RemoteUrl::parse(url).expect(url).public(), "https://h/o/r");
        }
        assert!(["/srv/a:b", "file:///a", "a", "https://"].iter().all(|url| RemoteUrl::parse(url).is_none()));
    }

    #[test]
    fn credentials_leave_the_configuration_and_keep_working() {
        let dir = tempfile::tempdir().expect("a folder");
        let git = Git::new(dir.path().join("it's.git"));
        std::fs::create_dir(git.dir()).expect("created");
        git.run_line(&["init", "--bare"]).expect("a repository");
        git.run_line(&["config", "remote.origin.url", "https://ci:s%40cret@forge.invalid/a"]).expect("set");
        move_credentials(&git).expect("moved");
        assert!(!std::fs::read_to_string(git.dir().join("config")).expect("exists").contains("cret"));
        let filled =
            git.run(&["credential", "fill"], crate::git::Input::Bytes(b"url=https://forge.invalid/a\n"));
        assert!(String::from_utf8_lossy(&filled.expect("found")).contains("password=s@cret"));
    }
}
