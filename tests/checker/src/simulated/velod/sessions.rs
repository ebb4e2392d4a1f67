//! The sessions of a simulated velod, which carry calls and give access to the stores of peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use velo_core::velod::Incoming;
use velo_object::{Failure, NodeId};
use velo_socket::{Caller, Error, ErrorCode, SessionStatus};
use velo_store::Store;

use crate::simulated::network::Network;

/// Number of connected peers that a job asks although they are not its sources, as in velod's engine.
const MAX_OPPORTUNISTIC_PEERS: usize = 32;

/// The velods that run.
pub type Listeners = Arc<Mutex<BTreeMap<NodeId, Weak<Sessions>>>>;

/// The values that velo-control sets.
#[derive(Default)]
pub struct Settings {
    pub members: BTreeSet<NodeId>,
    pub revoked: Vec<NodeId>,
    pub is_drained: bool,
    pub handler: Option<mpsc::Sender<Incoming>>,
}

pub struct Sessions {
    pub node: NodeId,
    pub address: SocketAddr,
    pub network: Arc<Network>,
    pub store: Store,
    pub settings: Mutex<Settings>,
    listeners: Listeners,
    open: Mutex<BTreeMap<NodeId, Weak<Sessions>>>,
}

fn unreachable(message: &str) -> Error {
    Error { code: ErrorCode::Unreachable, message: message.to_owned() }
}

impl Sessions {
    pub fn listen(
        node: NodeId,
        address: SocketAddr,
        store: Store,
        network: &Arc<Network>,
        listeners: &Listeners,
    ) -> Arc<Self> {
        let sessions = Arc::new(Self {
            node,
            address,
            network: Arc::clone(network),
            store,
            settings: Mutex::default(),
            listeners: Arc::clone(listeners),
            open: Mutex::default(),
        });
        listeners.lock().insert(node, Arc::downgrade(&sessions));
        sessions
    }

    fn find(&self, node: NodeId) -> Option<Arc<Self>> {
        self.listeners.lock().get(&node)?.upgrade()
    }

    fn trusts(&self, peer: &Self) -> bool {
        !self.settings.lock().revoked.contains(&peer.node)
    }

    fn reaches(&self, peer: &Self) -> bool {
        self.network.connects(self.address, peer.address) && self.trusts(peer) && peer.trusts(self)
    }

    /// Returns a peer over an open or a new session. The caller must not keep it while it waits.
    pub fn dial(self: &Arc<Self>, node: NodeId) -> Option<Arc<Self>> {
        if let Some(peer) = self.open.lock().get(&node).and_then(Weak::upgrade) {
            return self.reaches(&peer).then_some(peer);
        }
        let is_member = node != self.node && self.settings.lock().members.contains(&node);
        let peer = self.find(node).filter(|peer| is_member && self.reaches(peer))?;
        self.open.lock().insert(node, Arc::downgrade(&peer));
        peer.open.lock().insert(self.node, Arc::downgrade(self));
        Some(peer)
    }

    fn connected(&self) -> Vec<Arc<Self>> {
        self.open.lock().values().filter_map(Weak::upgrade).filter(|peer| self.reaches(peer)).collect()
    }

    /// Returns the peers that a job asks: its sources, some connected peers, and the drained ones as a last resort.
    pub fn candidates(self: &Arc<Self>, sources: &BTreeSet<NodeId>) -> Vec<Arc<Self>> {
        let (drained, others): (Vec<_>, Vec<_>) =
            self.connected().into_iter().partition(|peer| peer.settings.lock().is_drained);
        let sources = sources.iter().filter_map(|node| self.dial(*node));
        sources.chain(others.into_iter().take(MAX_OPPORTUNISTIC_PEERS)).chain(drained).collect()
    }

    pub fn identify(&self, address: SocketAddr) -> Result<NodeId, Error> {
        let peer =
            self.listeners.lock().values().filter_map(Weak::upgrade).find(|peer| peer.address == address);
        let peer = peer.filter(|_| self.network.connects(self.address, address));
        peer.map(|peer| peer.node).ok_or_else(|| unreachable("nobody listens there"))
    }

    pub fn status(&self) -> Vec<SessionStatus> {
        let describe = |peer: Arc<Self>| SessionStatus {
            node: peer.node,
            address: peer.address,
            up_ms: 0,
            fabric: "tcp".to_owned(),
            rtt_us: None,
            loss_ppm: None,
            received_bytes: 0,
            sent_bytes: 0,
            bad_pieces: 0,
        };
        self.connected().into_iter().map(describe).collect()
    }

    /// Passes a call to this node's control service. The future does not keep the node alive.
    pub fn deliver(
        &self,
        from: Caller,
        payload: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>, Error>> + use<> {
        let handler = self.settings.lock().handler.clone();
        async move {
            let absent = || Error::from_refusal(&Failure::unavailable("velo-control does not run there"));
            let (responses, mut replies) = mpsc::channel(1);
            let incoming = Incoming::new(from, payload, 0, responses);
            handler.ok_or_else(absent)?.send(incoming).await.map_err(|_| absent())?;
            let (_, reply) =
                replies.recv().await.ok_or_else(|| unreachable("the session ended before the response"))?;
            reply.map_err(|refusal| Error::from_refusal(&refusal))
        }
    }

    pub async fn call(self: Arc<Self>, node: NodeId, payload: Vec<u8>) -> Result<Vec<u8>, Error> {
        let caller = Caller::Member(self.node);
        if node == self.node {
            return self.deliver(caller, payload).await;
        }
        // The host of a stopped node refuses the connection after the usual delay.
        let address = self.find(node).map_or(self.address, |peer| peer.address);
        if !self.network.carry(self.address, address).await {
            return Err(unreachable("the connection timed out"));
        }
        let reply = self
            .dial(node)
            .ok_or_else(|| unreachable("the connection was refused"))?
            .deliver(caller, payload);
        let reply = reply.await;
        if !self.network.carry(address, self.address).await || self.network.loses() {
            return Err(unreachable("the session ended before the response"));
        }
        reply
    }
}
