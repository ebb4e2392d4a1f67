//! `velo backup status`, `clusters` and `wait`.

use std::time::{Duration, Instant};

use serde_json::json;
use velo_api::{BackupCluster, BackupName, BackupQuery, BackupSave, BackupState, BackupView, routes};
use velo_context::control::Control;
use velo_context::exit::{self, Failure};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_git::RepositoryName;
use velo_peers::refs::{REPOSITORIES, RefName};

use crate::command::du::Success;

/// The pause after an attempt has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The time for which a command that releases a backup waits for its listing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn load(
    control: &Control,
    names: Option<&str>,
    cluster: Option<String>,
) -> anyhow::Result<BackupView> {
    control.send_long(routes::GetBackup::request(&BackupQuery { names: names.map(str::to_owned), cluster }))
}

/// Like [`load`], but fails if no name matches.
pub(super) fn load_some(
    control: &Control,
    names: Option<&str>,
    cluster: Option<String>,
) -> anyhow::Result<BackupView> {
    let view = load(control, names, cluster)?;
    if view.names.is_empty() {
        let names = names.unwrap_or("*");
        return Err(Failure::not_found(format!(
            "the backup has no name that matches `{names}`: a prefix ends with `/` or `*`, and `velo backup add` sets a policy"
        )));
    }
    Ok(view)
}

/// Returns the id of the cluster that begins with `digits`, or else of the only other one with a backup.
pub(super) fn find_cluster(control: &Control, digits: Option<&str>) -> anyhow::Result<String> {
    let mut all = control.send_long(routes::ListBackupClusters::request())?;
    all.retain(|found| digits.is_some() || found.names > 0);
    let matches = |found: &&BackupCluster| match digits.map(|digits| digits.trim().to_ascii_lowercase()) {
        Some(digits) => !digits.is_empty() && found.cluster.starts_with(&digits),
        None => !found.this || all.len() == 1,
    };
    match Vec::from_iter(all.iter().filter(matches))[..] {
        [found] => Ok(found.cluster.clone()),
        [] if all.is_empty() => Err(Failure::not_found(
            "the origin has no backup: check that `origin.url` is that of the lost cluster",
        )),
        [] => Err(Failure::not_found(
            "the origin has no backup of that cluster: `velo backup clusters` lists them",
        )),
        _ if digits.is_some() => {
            Err(Failure::usage("several clusters begin with these digits: `velo backup clusters` lists them"))
        }
        _ => Err(Failure::usage(
            "the origin has the backups of several clusters: `velo backup clusters` lists them, and --from chooses one",
        )),
    }
}

pub(super) fn show_clusters(node: &Node, control: &Control) -> anyhow::Result<()> {
    let clusters = control.send_long(routes::ListBackupClusters::request())?;
    let digits = if output::is_long() { 64 } else { 12 };
    let row = |found: &BackupCluster| {
        let mark = if found.this { " (this one)" } else { "" };
        vec![
            format!("{:.digits$}{mark}", found.cluster),
            found.names.to_string(),
            output::date(found.written_ms),
        ]
    };
    node.output.result(&json!({ "ok": true, "clusters": clusters }), || match &clusters[..] {
        [] => "The origin has no backup.".to_owned(),
        clusters => output::table(
            &["cluster", "names", "newest version (UTC)"],
            &[1],
            &Vec::from_iter(clusters.iter().map(row)),
        ),
    })
}

pub(super) fn show(
    node: &Node,
    control: &Control,
    names: Option<&str>,
    from: Option<&str>,
) -> anyhow::Result<()> {
    let view = load(control, names, from.map(|digits| find_cluster(control, Some(digits))).transpose()?)?;
    if let Some(error) = &view.settings_error {
        node.output.warn(format!("a restore may bring back earlier rules, policies and quotas: {error}"));
    }
    view.names.iter().filter_map(describe_diverged).for_each(|text| node.output.warn(text));
    node.output.result(&Success::of(&view), || {
        let mut text = format!("Backup of cluster {:.12} in {}\n", view.cluster, view.origin);
        for policy in &view.policies {
            text += &format!("Policy: {}{}\n", policy.name, if policy.ack { " (writes wait)" } else { "" });
        }
        if view.names.is_empty() {
            return text + "No name is backed up: `velo backup add PREFIX/` sets a policy.";
        }
        text + &output::table(
            &["name", "version", "last saved", "saved versions", "state"],
            &[1, 2, 3],
            &Vec::from_iter(view.names.iter().map(row)),
        )
    })
}

/// Describes the versions of another history, unless the name has taken the last of them again.
fn describe_diverged(view: &BackupName) -> Option<String> {
    let BackupName { name, diverged, saved, .. } = view;
    let id = &diverged.first().filter(|lost| saved.iter().all(|saved| saved.id != lost.id))?.id;
    let count = output::count(diverged.len() as u64, "version");
    let text = format!("the backup also has {count} of {name} that the cluster had lost");
    Some(match name.starts_with(REPOSITORIES) {
        _ if view.state == BackupState::Damaged => {
            format!("{text}: `velo backup verify` shows whether these are the damaged ones")
        }
        true => format!("{text}: `velo backup restore` in another cluster brings them back as conflicts"),
        false => format!("{text}: `velo ref set {name} {id}` takes the last, and --json lists all"),
    })
}

fn row(name: &BackupName) -> Vec<String> {
    let number = |version: Option<u64>| version.map_or("-".to_owned(), |version| version.to_string());
    let state = match (name.state, &name.error) {
        (BackupState::Saved, _) => "saved".to_owned(),
        (BackupState::Behind, Some(error)) => format!("behind: {error}"),
        (BackupState::Behind, None) => "behind".to_owned(),
        (BackupState::Outdated, Some(error)) => format!("outdated: {error}"),
        (BackupState::Outdated, None) => "outdated, without a policy".to_owned(),
        (BackupState::Damaged, _) => "damaged: see `velo backup verify`".to_owned(),
    };
    vec![
        name.name.clone(),
        number(name.version),
        number(name.saved.first().map(|saved| saved.version)),
        name.saved.len().to_string(),
        state,
    ]
}

/// Warns if the backup may have pushes that the cluster has lost, before a command releases them. Returns whether it has
/// warned.
pub fn warn_of_lost_pushes(
    node: &Node,
    control: &Control,
    repository: &RepositoryName,
) -> anyhow::Result<bool> {
    if !control.send(routes::GetStatus::request())?.origin {
        return Ok(false);
    }
    let has_lost = |name: &BackupName| {
        name.saved.first().map(|saved| saved.version) > name.version || !name.diverged.is_empty()
    };
    let warning = match load_within(control, Some(&format!("{REPOSITORIES}{repository}")), CHECK_TIMEOUT) {
        Some(Ok(view)) if !view.names.iter().any(has_lost) => return Ok(false),
        Some(Err(error)) if exit::status(&error) == exit::NOT_FOUND => return Ok(false),
        Some(Ok(_)) => format!(
            "this also releases the pushes to `{repository}` that only the backup has: to keep them, first restore it into another cluster"
        ),
        Some(Err(_)) | None => format!(
            "the backup cannot be read, and this releases any pushes to `{repository}` that only it has: see `velo backup status`"
        ),
    };
    node.output.warn(warning);
    Ok(true)
}

/// Like [`load_some`], but does not wait for all retries of the node. Returns `None` after the timeout.
fn load_within(
    control: &Control,
    names: Option<&str>,
    timeout: Duration,
) -> Option<anyhow::Result<BackupView>> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let control = control.clone();
    let names = names.map(str::to_owned);
    std::thread::spawn(move || _ = sender.send(load_some(&control, names.as_deref(), None)));
    receiver.recv_timeout(timeout.max(RETRY_PAUSE)).ok()
}

pub(super) fn wait(
    node: &Node,
    control: &Control,
    names: Option<&str>,
    timeout: Duration,
) -> anyhow::Result<()> {
    let names = match names.filter(|name| name.parse::<RefName>().is_ok()) {
        Some(name) => vec![name.to_owned()],
        None => {
            let view = load_within(control, names, timeout).ok_or_else(|| {
                Failure::unreachable("the origin has not listed the backup in time: see `velo backup status`")
            })??;
            let all = view.names.into_iter();
            all.filter(|name| name.version.is_some() && name.state != BackupState::Outdated)
                .map(|name| name.name)
                .collect()
        }
    };
    let interrupt = Interrupt::catch()?;
    let mut progress = Progress::begin(&node.output, "to origin", 0);
    let mut saved = Vec::new();
    for name in names {
        let version = wait_for_name(control, &name, Some(timeout), &interrupt, &mut progress)?;
        saved.push(json!({ "name": name, "version": version }));
    }
    drop(progress);
    node.output.result(&json!({ "ok": true, "saved": saved }), || {
        format!("The origin has the current version of {}.", output::count(saved.len() as u64, "name"))
    })
}

/// Waits until the current version of a name is saved, and returns it. Without a timeout, the first failure ends the wait.
pub fn wait_for_name(
    control: &Control,
    name: &str,
    timeout: Option<Duration>,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<u64> {
    let mut request = BackupSave { name: name.to_owned(), version: None };
    let mut advanced_at = Instant::now();
    let mut done_bytes = 0;
    let mut error = None;
    loop {
        let state = control.send_long(routes::SaveBackup::request(&request))?;
        if state.saved {
            return Ok(state.version);
        }
        request.version = Some(state.version);
        // After a failure, repeated attempts are no progress.
        if state.done_bytes > done_bytes || error.is_none() && state.done_bytes != done_bytes {
            done_bytes = state.done_bytes;
            advanced_at = Instant::now();
        }
        let has_failed = state.error.is_some();
        error = state.error.or(error);
        progress.total(state.total_bytes);
        progress.set(state.done_bytes, error.as_deref().unwrap_or(name));
        if timeout.map_or(has_failed, |timeout| advanced_at.elapsed() >= timeout) {
            let reason = error.as_deref().unwrap_or("it makes no progress, see `velo backup status`");
            return Err(Failure::unreachable(format!(
                "version {} of {name} is not backed up: {reason}",
                state.version
            )));
        }
        if has_failed {
            interrupt.sleep(RETRY_PAUSE);
        }
        interrupt.check()?;
    }
}
