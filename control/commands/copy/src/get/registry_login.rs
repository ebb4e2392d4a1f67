//! Finds the login that `docker login` or `podman login` has stored for a repository.
//!
//! Source: containers-auth.json(5), and the protocol of Docker's credential helpers.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use velo_peers::oci::{DOCKER_HUB, IDENTITY_SCHEME, Repository, canonical_registry};

/// Returns the credentials as an `Authorization` header. Unreadable files count as no login.
pub fn authorization(repository: &Repository) -> Option<String> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let or_home =
        |name: &str, default: &str| variable(name).or_else(|| Some(variable("HOME")?.join(default)));
    let files = match variable("REGISTRY_AUTH_FILE") {
        Some(file) => vec![Some(file)],
        None => vec![
            variable("XDG_RUNTIME_DIR").map(|dir| dir.join("containers/auth.json")).or_else(|| {
                Some(format!("/run/containers/{}/auth.json", rustix::process::getuid().as_raw()).into())
            }),
            or_home("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("containers/auth.json")),
            or_home("DOCKER_CONFIG", ".docker").map(|dir| dir.join("config.json")),
        ],
    };
    files.into_iter().find_map(|file| {
        let json = std::fs::read_to_string(file?).ok()?;
        find(&serde_json::from_str(velo_config::text::trim(&json)).ok()?, repository)
    })
}

fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// Converts a key of `auths` to `REGISTRY/` or `REGISTRY/NAMESPACE/`. The path of a URL is not a namespace.
fn prefix(key: &str) -> String {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest.split('/').next().unwrap_or_default());
    canonical_registry(key.trim_end_matches('/')) + "/"
}

fn find(config: &Value, Repository { registry, name }: &Repository) -> Option<String> {
    let server = if registry == DOCKER_HUB { "https://index.docker.io/v1/" } else { registry };
    let helpers = [&config["credHelpers"][registry], &config["credHelpers"][server], &config["credsStore"]];
    if let Some(login) = helpers.into_iter().find_map(text).and_then(|helper| run_helper(helper, server)) {
        return Some(login);
    }
    let full_name = format!("{registry}/{name}/");
    let entries = config["auths"].as_object()?.iter().map(|(key, entry)| (prefix(key), entry));
    let (_, entry) =
        entries.filter(|(prefix, _)| full_name.starts_with(prefix)).max_by_key(|(prefix, _)| prefix.len())?;
    let kinds = [("identitytoken", IDENTITY_SCHEME), ("registrytoken", "Bearer "), ("auth", "Basic ")];
    kinds.into_iter().find_map(|(key, scheme)| Some([scheme, text(&entry[key])?].concat()))
}

fn run_helper(helper: &str, server: &str) -> Option<String> {
    let mut command = Command::new(format!("docker-credential-{helper}"));
    let mut child = command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?;
    // A helper may respond without reading its input.
    let _ = child.stdin.take()?.write_all(server.as_bytes());
    let login: Value = serde_json::from_slice(&child.wait_with_output().ok()?.stdout).ok()?;
    Some(match (text(&login["Username"])?, text(&login["Secret"])?) {
        ("<token>", secret) => [IDENTITY_SCHEME, secret].concat(),
        (user, secret) => format!("Basic {}", STANDARD.encode(format!("{user}:{secret}"))),
    })
}
