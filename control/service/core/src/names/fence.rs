//! Names whose changes etcd orders (`names.fenced`). etcd stores the newest state of each, and a change
//! replaces it in a transaction before it is published. There is no fallback, so these names never diverge.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::json;
use velo_object::NodeId;
use velo_paxos::{Host, Replica, WriteError};
use velo_peers::refs::{Branch, Change, RefName, RefState, Refs, SignedState, is_internal};
use velo_runtime::now_ms;

use super::error::ChangeError;
use crate::etcd::EtcdClient;

/// Time after which a change that keeps losing against others gives up.
const DEADLINE: Duration = Duration::from_secs(40);

/// Returns the branch of all changes that etcd orders.
fn branch() -> Branch {
    Branch::with_quorum(b"etcd")
}

/// The fenced names.
pub(super) struct Fence {
    pub(super) etcd: EtcdClient,
    pub(super) prefixes: Vec<String>,
    pub(super) cluster: [u8; 32],
}

impl Fence {
    pub(super) fn covers(&self, name: &RefName) -> bool {
        self.prefixes.iter().any(|prefix| name.as_str().starts_with(prefix))
    }

    /// Returns a name whose last change is later than `since_ms` and has bypassed etcd, with the node that made it.
    pub(super) fn bypassed(&self, refs: &Refs, since_ms: u64) -> Option<(RefName, NodeId)> {
        let is_bypassed = |state: &&RefState| {
            !is_internal(state.name().as_str())
                && state.current.value().written_ms > since_ms
                && state.current.branch() != branch()
        };
        let state = self.prefixes.iter().flat_map(|prefix| refs.all_with_prefix(prefix)).find(is_bypassed)?;
        Some((state.name().clone(), state.current.writer()))
    }

    /// Changes a name, and returns the written state.
    pub(super) async fn write(
        &self,
        change: &Change,
        host: &dyn Host,
        replica: &Replica,
        refs: &Mutex<Refs>,
    ) -> Result<RefState, ChangeError> {
        let name = &change.name;
        let started = Instant::now();
        let key = self.etcd.key(&format!("names/{name}"));
        let unknown = || ChangeError::from_write(name, WriteError::Unknown);
        let mut attempt: Option<RefState> = None;
        loop {
            let stored = self.read(name, &key).await;
            let (revision, stored) =
                stored.map_err(|error| if attempt.is_some() { unknown() } else { error })?;
            replica.learn(stored.iter().cloned().collect()).await.map_err(ChangeError::from_storage)?;
            // The client repeats a transaction at another member of etcd, so a failed one may have succeeded.
            if let Some(attempt) = attempt.take()
                && stored.and_then(|stored| stored.includes(&attempt.current)).ok_or_else(unknown)?
            {
                return Ok(attempt);
            }
            if started.elapsed() > DEADLINE {
                return Err(ChangeError::from_write(name, WriteError::Busy));
            }
            let state = {
                let refs = refs.lock();
                refs.check_change(change)?;
                refs.successor(name, change.id, now_ms(), branch(), |record| host.sign(record))?
            };
            let value = STANDARD.encode(postcard::to_vec(&state.to_signed()).expect("plain data"));
            let transaction = json!({
                "compare": [{ "key": key, "target": "MOD", "mod_revision": revision }],
                "success": [{ "requestPut": { "key": key, "value": value } }],
            });
            let response = self.etcd.call("kv/txn", &transaction).await;
            let response = response
                .map_err(|reason| ChangeError::Unavailable(format!("{} (etcd: {reason})", unknown())))?;
            if response["succeeded"] == true {
                replica.learn(vec![state.clone()]).await.map_err(ChangeError::from_storage)?;
                return Ok(state);
            }
            attempt = Some(state);
        }
    }

    /// Returns the revision of a key, which is 0 if it is absent, and its state.
    async fn read(&self, name: &RefName, key: &str) -> Result<(String, Option<RefState>), ChangeError> {
        let response = self.etcd.call("kv/range", &json!({ "key": key })).await.map_err(|reason| {
            ChangeError::Unavailable(format!(
                "cannot change `{name}`: it is in `names.fenced`, and etcd (`repositories.etcd`) does not answer: {reason}"
            ))
        })?;
        let entry = &response["kvs"][0];
        let Some(revision) = entry["mod_revision"].as_str() else { return Ok(("0".to_owned(), None)) };
        let bytes = entry["value"].as_str().and_then(|text| STANDARD.decode(text).ok());
        let state = bytes.and_then(|bytes| postcard::from_bytes::<SignedState>(&bytes).ok());
        match state.and_then(|state| state.check(&self.cluster, now_ms()).ok()) {
            Some(state) if state.name() == name => Ok((revision.to_owned(), Some(state))),
            _ => Err(ChangeError::Record(format!(
                "etcd has an invalid value for `{name}`: delete its key there"
            ))),
        }
    }
}
