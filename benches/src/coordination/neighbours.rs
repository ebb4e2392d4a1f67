//! Neighbours with real sessions and no engine. They announce pieces as the pullers of a fast swarm do.

use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PublicKeyData as _};
use velo_object::{BlobId, NodeId, PieceSet, Pieces};
use velo_socket::Member;
use velod::session::{PeerMessage, SessionEvent, SessionOptions, Sessions};

/// A piece reaches all neighbours while this many others enter the swarm: 100 ms at the link's rate.
const SPREAD_PIECES: usize = 1200;

/// Issues the identities of one cluster.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    pub(super) fn new() -> anyhow::Result<Self> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        Ok(Self { pem: params.self_signed(&key)?.pem(), issuer: Issuer::new(params, key) })
    }

    /// Creates a node in a data directory, which will listen on loopback.
    pub(super) fn add_node(&self, dir: &Path) -> anyhow::Result<(NodeId, SessionOptions)> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
        let node = NodeId::from_bytes(key.der_bytes().try_into()?);
        let params = CertificateParams::new([velod::identity::server_name(&node).to_str().into_owned()])?;
        let paths = velo_config::Paths::new(dir.to_owned());
        fs::create_dir_all(paths.identity_dir())?;
        fs::write(paths.node_key(), key.serialize_pem())?;
        fs::write(paths.node_certificate(), params.signed_by(&key, &self.issuer)?.pem())?;
        fs::write(paths.ca_certificate(), &self.pem)?;
        let usual = SessionOptions::from_config(&velo_config::Config::default());
        Ok((node, SessionOptions { paths, listen: vec!["127.0.0.1:0".parse()?], ..usual }))
    }
}

pub(super) struct Neighbour {
    sessions: Sessions,
    pub(super) member: Member,
    interest: mpsc::Receiver<()>,
    /// The pieces that it has not announced, in the order in which it gets them.
    pieces: std::vec::IntoIter<u64>,
}

impl Neighbour {
    pub(super) fn start(options: SessionOptions, seed: u64, pieces: Pieces) -> anyhow::Result<Self> {
        let zone = options.zone.clone();
        let (sender, interest) = mpsc::channel();
        let sessions = Sessions::start(options, move |event| {
            if matches!(event, SessionEvent::Message { message: PeerMessage::Interest { .. }, .. }) {
                let _ = sender.send(());
            }
        })?;
        let mut order: Vec<u64> = (0..pieces.count()).collect();
        order.shuffle(&mut rand::rngs::StdRng::seed_from_u64(0));
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let mut arrivals: Vec<_> = order
            .into_iter()
            .enumerate()
            .map(|(at, index)| (at + random.random_range(0..SPREAD_PIECES), index))
            .collect();
        arrivals.sort_unstable();
        let order: Vec<u64> = arrivals.into_iter().map(|(_, index)| index).collect();
        let member = Member {
            node: sessions.node(),
            name: seed.to_string(),
            addresses: sessions.listen_addresses(),
            zone,
        };
        Ok(Self { sessions, member, interest, pieces: order.into_iter() })
    }

    /// Waits for the node's subscription, responds, and subscribes in return.
    pub(super) fn subscribe(&self, node: NodeId, blob: BlobId, pieces: Pieces) -> anyhow::Result<()> {
        self.interest.recv_timeout(Duration::from_secs(30))?;
        let none = PieceSet::new(pieces.count());
        self.sessions.send(
            node,
            PeerMessage::Have {
                blob,
                size_bytes: Some(pieces.size_bytes()),
                have: none.clone(),
                holes: none,
            },
        );
        self.sessions.send(node, PeerMessage::Interest { blobs: vec![blob] });
        Ok(())
    }

    pub(super) fn announce(&mut self, node: NodeId, blob: BlobId, count: usize) {
        let pieces: Vec<_> = self.pieces.by_ref().take(count).map(|index| (index, false)).collect();
        if !pieces.is_empty() {
            self.sessions.send(node, PeerMessage::HaveMore { blob, pieces });
        }
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        self.sessions.stop();
    }
}
