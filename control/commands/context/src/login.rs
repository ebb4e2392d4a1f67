//! The server and the token of a client without a node: from the environment, or as `velo login` has stored them.

use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use velo_api::Server;

use crate::exit::Failure;

/// Returns an environment variable, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// Returns the file of the login.
pub fn path() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(variable("HOME")?).join(".config"));
    Some(variable("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home)?.join("velo/login.json"))
}

/// Reads the stored login.
pub fn stored() -> anyhow::Result<Option<Server>> {
    let Some(path) = path().filter(|path| path.exists()) else { return Ok(None) };
    let text = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    // The parser's message could quote the token.
    let damaged = |_| Failure::usage(format!("{} is damaged: run `velo login` again", path.display()));
    serde_json::from_slice(&text).map_err(damaged)
}

/// Replaces the stored login. Only this user can read it.
pub fn store(server: &Server) -> anyhow::Result<PathBuf> {
    let path = path().ok_or_else(|| Failure::usage("there is no place for the login: set HOME"))?;
    let write = || {
        let dir = path.parent().unwrap_or(&path);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(&serde_json::to_vec(server)?)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        anyhow::Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Returns the canonical URL of a server.
pub fn parse_url(text: &str) -> anyhow::Result<String> {
    Server::parse_url(text).map_err(|error| Failure::usage(error.to_string()))
}

/// Extracts the access token from a text, as people paste and save it.
pub fn parse_token(text: &str) -> anyhow::Result<String> {
    let reason = "this is no access token: one has `velo_` and 64 digits, and `velo token create` makes it";
    Server::find_token(text).ok_or_else(|| Failure::usage(reason))
}

fn read_token(path: &Path) -> anyhow::Result<String> {
    let unreadable =
        |error| Failure::usage(format!("cannot read VELO_ACCESS_TOKEN_FILE, {}: {error}", path.display()));
    Ok(String::from_utf8_lossy(&std::fs::read(path).map_err(unreadable)?).into_owned())
}

/// Completes the settings for a server. The stored token goes only to the server that it was stored for.
pub fn for_server(address: &str) -> anyhow::Result<Server> {
    let url = parse_url(address)?;
    let token = variable("VELO_ACCESS_TOKEN");
    let token_file = variable("VELO_ACCESS_TOKEN_FILE").filter(|_| token.is_none()).map(PathBuf::from);
    let token = token_file.as_deref().map(read_token).transpose()?.or(token);
    // A job whose secret is missing must not run with the rights of whoever is logged in.
    if token.is_none() && std::env::var_os("VELO_ACCESS_TOKEN").is_some() {
        return Err(Failure::usage(
            "VELO_ACCESS_TOKEN is empty: set it to a token, or unset it to use `velo login`",
        ));
    }
    let login = stored().or_else(|error| if token.is_some() { Ok(None) } else { Err(error) })?;
    let (stored_token, ca_file) =
        login.filter(|login| login.url == url).map(|login| (login.token, login.ca_file)).unzip();
    let absent = || {
        Failure::usage(format!(
            "there is no token for {url}: run `velo login {url}`, or set VELO_ACCESS_TOKEN"
        ))
    };
    let token = parse_token(&token.or(stored_token).ok_or_else(absent)?)?;
    Ok(Server {
        url,
        token,
        token_file,
        ca_file: variable("VELO_CA_FILE").map(PathBuf::from).or(ca_file.flatten()),
    })
}
