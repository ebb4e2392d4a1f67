//! The key `registry-mirrors` in Docker's `daemon.json`, which applies only to Docker Hub.

use std::path::Path;

use anyhow::Context as _;
use serde_json::{Map, Value};

use super::change::{Change, read};

pub const DEFAULT_PATH: &str = "/etc/docker/daemon.json";
const KEY: &str = "registry-mirrors";

/// Plans to put the mirror before the others, or to remove it.
pub fn change(path: &Path, mirror: &str, undo: bool) -> anyhow::Result<Option<Change>> {
    let invalid = || format!("{} is not a valid configuration of Docker", path.display());
    let text = read(path)?.filter(|text| !text.trim().is_empty());
    let mut settings: Map<String, Value> =
        serde_json::from_str(text.as_deref().unwrap_or("{}")).with_context(invalid)?;
    let listed: Option<Vec<String>> =
        serde_json::from_value(settings.remove(KEY).unwrap_or_default()).with_context(invalid)?;
    let (own, mut mirrors): (Vec<_>, Vec<_>) =
        listed.into_iter().flatten().partition(|url| url.trim_end_matches('/') == mirror);
    if !undo {
        mirrors.insert(0, mirror.to_owned());
    } else if own.is_empty() {
        return Ok(None);
    }
    if !mirrors.is_empty() {
        settings.insert(KEY.to_owned(), mirrors.into());
    }
    Ok(Some(Change::new(path.to_owned(), Some(serde_json::to_string_pretty(&settings)? + "\n"))))
}
