//! The versions that the servers on this host report. Servers repeat their reports, so none is stored.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_peers::refs::RefName;
use velo_peers::replication::rollout::ServerState;

/// Time without a report after which a server counts as stopped.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of servers. With [`MAX_TEXT_CHARS`], all reports fit into a message.
const MAX_SERVERS: usize = 512;
const MAX_TEXT_CHARS: usize = 500;

#[derive(Default)]
pub struct Servers(Mutex<BTreeMap<(RefName, String), (Instant, ServerState)>>);

impl Servers {
    /// Records a report. Returns false if there are too many servers.
    pub fn report(&self, name: RefName, mut state: ServerState) -> bool {
        for text in state.error.iter_mut().chain([&mut state.server]) {
            *text = text.chars().take(MAX_TEXT_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect();
        }
        let mut servers = self.0.lock();
        let key = (name, state.server.clone());
        servers.retain(|other, (time, _)| *other != key && time.elapsed() < REPORT_LIFETIME);
        servers.len() < MAX_SERVERS && servers.insert(key, (Instant::now(), state)).is_none()
    }

    pub(super) fn list(&self, name: &RefName) -> Vec<ServerState> {
        let servers = self.0.lock();
        let live =
            servers.iter().filter(|(key, (time, _))| key.0 == *name && time.elapsed() < REPORT_LIFETIME);
        live.map(|(_, (_, state))| state.clone()).collect()
    }
}
