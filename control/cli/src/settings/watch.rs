//! Applies the edits of the configuration file to a running daemon.
//!
//! The file is polled, because editors, configuration management and Kubernetes replace it or a link to it, which a
//! watch on its inode would miss. An invalid file changes nothing.

use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::time::Duration;

use velo_api::redact_urls_in;
use velo_config::{Config, Reload, is_reloadable};
use velo_context::node::Node;

use super::{Record, Role, Setting, Settings};

/// Interval between checks of the file. An edit is read once the file has stayed the same for [`SETTLE_TIME`], so that
/// a half-written file lifts no limit.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Inode, size and time of the last change of the file, if it exists.
type Stamp = Option<(u64, u64, i64, i64)>;

struct Watcher {
    node: Node,
    role: Role,
    reload: Reload,
    /// The last valid configuration. Only its reloadable keys are in effect.
    latest: Config,
    settings: Settings,
}

/// Publishes the settings of this daemon, and starts the thread that follows the file. `adapted` is the configuration
/// after the daemon has fitted it to the host.
pub fn watch(node: &Node, role: Role, adapted: &Config, reload: Reload) {
    let mut settings = Settings { running: true, ..Settings::loaded(node) };
    for entry in adapted.changes_since(&node.config) {
        replace(&mut settings, Setting { source: "fitted to this host".into(), ..Setting::new(&entry) });
    }
    let watcher = Watcher { node: node.clone(), role, reload, latest: node.config.clone(), settings };
    let is_published = watcher.publish().is_ok();
    if let Err(error) =
        std::thread::Builder::new().name("settings".into()).spawn(move || watcher.run(is_published))
    {
        tracing::warn!(%error, "edits of the configuration need a restart");
    }
}

fn replace(settings: &mut Settings, new: Setting) {
    if let Some(old) = settings.effective.iter_mut().find(|old| old.key == new.key) {
        *old = new;
    }
}

impl Watcher {
    fn run(mut self, mut is_published: bool) {
        // The file may have changed during the start, so it is read once in any case.
        let mut read: Option<Stamp> = None;
        let mut seen = self.stamp();
        loop {
            std::thread::sleep(if read == Some(seen) { POLL_INTERVAL } else { SETTLE_TIME });
            let stamp = self.stamp();
            if stamp == seen && read.replace(stamp) != Some(stamp) {
                self.read_file();
                is_published = false;
            }
            seen = stamp;
            // A daemon must run on a full disk too.
            is_published = is_published || self.publish().is_ok();
        }
    }

    fn stamp(&self) -> Stamp {
        let file = std::fs::metadata(self.node.sources.file()?).ok()?;
        Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
    }

    fn read_file(&mut self) {
        let earlier_warning = self.settings.warning();
        self.settings.file = self.node.sources.file();
        self.settings.file_error = match self.node.sources.load() {
            Ok(config) => {
                self.apply(config);
                None
            }
            Err(error) => Some(redact_urls_in(&format!("{error:#}"))),
        };
        // Both daemons read the same file.
        if let Some(warning) = self.settings.warning().filter(|_| self.role == Role::Control)
            && earlier_warning.as_ref() != Some(&warning)
        {
            tracing::warn!("{warning}");
        }
    }

    fn apply(&mut self, config: Config) {
        let mut changes = config.changes_since(&self.latest);
        changes.retain(|entry| is_reloadable(&entry.key));
        if !changes.is_empty() {
            velo_config::logging::set_level(&config.log.level);
            (self.reload)(&config);
        }
        for entry in changes.iter().filter(|_| self.role == Role::Control) {
            tracing::info!(key = entry.key, value = %entry.value, "a setting has changed");
        }
        for entry in config.entries().iter().filter(|entry| is_reloadable(&entry.key)) {
            replace(&mut self.settings, Setting::new(entry));
        }
        let edits = config.changes_since(&self.node.config);
        self.settings.after_restart =
            edits.iter().filter(|entry| !is_reloadable(&entry.key)).map(Setting::new).collect();
        self.latest = config;
    }

    fn publish(&self) -> io::Result<()> {
        let paths = self.node.paths();
        let record = Record { pid: std::process::id(), settings: self.settings.clone() };
        let mut file = tempfile::NamedTempFile::new_in(paths.run_dir())?;
        file.write_all(&serde_json::to_vec(&record)?)?;
        file.as_file().set_permissions(std::fs::Permissions::from_mode(0o644))?;
        file.persist(self.role.record_file(&paths))?;
        Ok(())
    }
}
