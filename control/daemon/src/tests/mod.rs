//! Tests of several control services on an in-memory network.

mod absence;
mod cluster;
mod content;
mod holders;
mod isolated;
mod layers;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tokio::task::AbortHandle;
use velo_config::Paths;
use velo_object::NodeId;
use velo_proto::messages::SignedRecord;
use velo_proto::signed::Signer;
use velo_socket::join::{JOIN_VERSION, JoinRequest, Joined};

use crate::cluster::identity::Identity;
use crate::cluster::{Profile, authority};
use crate::remote::ObjectStores;
use crate::services::{Services, Setup};
use crate::sync::AntiEntropy;
use crate::transfers::origin::Origin;
use crate::velod::Velod;
use crate::velod::fake::{Fake, Net};

/// A signer with a new key.
pub(crate) fn signer() -> Signer {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
    Signer::from_pem(pair.serialize_pem().as_bytes()).expect("an ed25519 key")
}

/// A node of a test.
pub(crate) struct Node {
    pub(crate) dir: TempDir,
    pub(crate) velod: Fake,
    pub(crate) services: Arc<Services>,
    /// The task that serves peer requests.
    serving: AbortHandle,
    setup: Setup,
}

impl Node {
    pub(crate) fn id(&self) -> NodeId {
        self.velod.node
    }

    /// Restarts the control service with the same disk and velod.
    pub(crate) async fn restart(&mut self) {
        self.setup.profile.seeds.clear();
        // The old task would compete with the new one for calls.
        self.serving.abort();
        (self.services, self.serving) = start_services(self.setup.clone(), &self.velod, None).await;
    }
}

impl AntiEntropy {
    /// Merges one record.
    pub(crate) async fn apply_record(&self, from: NodeId, record: SignedRecord) -> Result<bool, String> {
        self.apply_records(from, vec![record]).await.pop().expect("one result")
    }
}

fn profile(name: &str, port: u16) -> Profile {
    Profile {
        is_target: true,
        name: name.to_owned(),
        zone: "z".to_owned(),
        addresses: vec![([127, 0, 0, 1], port).into()],
        gossip: ([127, 0, 0, 1], port).into(),
        address_resolver: None,
        fabrics: vec!["tcp".to_owned()],
        seeds: Vec::new(),
    }
}

fn setup(dir: &TempDir, name: &str, port: u16) -> Setup {
    Setup {
        data_dir: dir.path().to_owned(),
        profile: profile(name, port),
        hub: "http://127.0.0.1:9".to_owned(),
        hub_config: velo_config::Hub { revalidate_s: 0, ..Default::default() },
        oci: velo_config::Oci::default(),
        names: velo_config::Names::default(),
        repair_after: Duration::from_secs(1),
        repositories: velo_config::Repositories::default(),
    }
}

async fn start_services(setup: Setup, velod: &Fake, origin: Option<Origin>) -> (Arc<Services>, AbortHandle) {
    let services = Services::open(setup, Velod::new(velod.clone()), origin, None, ObjectStores::default())
        .await
        .expect("started");
    services.cluster.publish_own_record(false, true).await;
    let (ready, ready_receiver) = tokio::sync::oneshot::channel();
    let serving = tokio::spawn(Arc::clone(&services).serve_loop(ready)).abort_handle();
    ready_receiver.await.expect("the server starts");
    (services, serving)
}

/// Joins a new data directory through the first node.
pub(crate) async fn join(first: &Arc<Services>, dir: &TempDir, secret: [u8; 16]) -> Result<Joined, String> {
    let files = Paths::new(dir.path().to_owned());
    std::fs::create_dir_all(files.identity_dir()).expect("a folder");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key").serialize_pem();
    std::fs::write(files.node_key(), &key).expect("written");
    let request = authority::create_csr(&key).expect("a request");
    let request = JoinRequest { version: JOIN_VERSION, secret, request };
    let payload = postcard::to_stdvec(&request).expect("serialisable");
    let reply = first.admission.handle_unauthenticated(([127, 0, 0, 1], 9).into(), &payload).await?;
    let joined: Joined = postcard::from_bytes(&reply).expect("a response");
    std::fs::write(files.node_certificate(), authority::pem(&joined.certificate)).expect("written");
    std::fs::write(files.ca_certificate(), authority::pem(&joined.authority)).expect("written");
    Ok(joined)
}

/// Starts `count` synchronised nodes.
pub(crate) async fn cluster(count: u16, origin: Option<&Path>) -> (Vec<Node>, Arc<Net>) {
    cluster_with_origins(count, |_| origin).await
}

/// Like [`cluster`], with a separate origin for each node.
pub(crate) async fn cluster_with_origins<'a>(
    count: u16,
    origin: impl Fn(u16) -> Option<&'a Path>,
) -> (Vec<Node>, Arc<Net>) {
    cluster_with_setup(count, origin, |_| ()).await
}

/// Like [`cluster_with_origins`], with a modified configuration.
pub(crate) async fn cluster_with_setup<'a>(
    count: u16,
    origin: impl Fn(u16) -> Option<&'a Path>,
    change: impl Fn(&mut Setup),
) -> (Vec<Node>, Arc<Net>) {
    let setup = |dir: &TempDir, name: &str, port| {
        let mut setup = setup(dir, name, port);
        change(&mut setup);
        setup
    };
    let net = Arc::new(Net::default());
    let open = |node| {
        origin(node).map(|path| {
            let url = format!("file://{}", path.display());
            Origin::open(&url, &ObjectStores::default()).expect("a folder")
        })
    };
    let dir = tempfile::tempdir().expect("a directory");
    let node = authority::init(dir.path(), "test").expect("a cluster").node;
    let velod = Fake::new(node, &net);
    let first = setup(&dir, "n0", 7000);
    let (services, serving) = start_services(first.clone(), &velod, open(0)).await;
    let mut nodes = vec![Node { dir, velod, services, serving, setup: first }];
    for n in 1..count {
        let dir = tempfile::tempdir().expect("a directory");
        let token = nodes[0].services.admission.create_token(1, Duration::from_secs(60)).expect("a token");
        let joined = join(&nodes[0].services, &dir, token.secret).await.expect("joined");
        let velod = Fake::new(Identity::load(dir.path()).expect("an identity").node, &net);
        let mut setup = setup(&dir, &format!("n{n}"), 7000 + n);
        setup.profile.seeds = joined.members;
        let (services, serving) = start_services(setup.clone(), &velod, open(n)).await;
        nodes.push(Node { dir, velod, services, serving, setup });
    }
    for _ in 0..2 {
        for node in &nodes[1..] {
            node.services.sync.sync_with(nodes[0].id()).await.expect("synced");
        }
    }
    (nodes, net)
}

/// Waits for a condition, for at most a minute.
pub(crate) async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..6000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{description}: timed out after one minute");
}
