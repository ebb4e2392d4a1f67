//! Clusters of control services on an in-memory network, for the tests of all layers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use velo_authority::identity::Identity;
use velo_config::Paths;
use velo_object::NodeId;
use velo_origin_client::ObjectStores;
use velo_peers::membership::{Liveness, MemberRecord};
use velo_peers::messages::SignedRecord;
use velo_runtime::clock::{Clock, SystemClock};
use velo_runtime::supervisor::Supervisor;
use velo_socket::join::{JOIN_VERSION, JoinRequest, Joined};

use crate::cluster::Profile;
use crate::loops::Selection;
use crate::peer_requests::Layer;
use crate::services::{Core, Setup};
use crate::start::start_node;
use crate::sync::AntiEntropy;
use crate::transfers::origin::Origin;
use crate::velod::Velod;
use crate::velod::fake::{Fake, Net};

/// The selection for a node that only serves requests, so that the test decides on each step.
const NO_LOOPS: Selection = Selection::Only(&["peer_requests"]);

/// A layer that a test can start.
pub trait TestLayer: Layer {
    /// Creates the layer on top of `core`.
    fn start(core: Core, setup: Setup) -> impl Future<Output = Arc<Self>>;
}

impl TestLayer for Core {
    async fn start(core: Core, _: Setup) -> Arc<Self> {
        Arc::new(core)
    }
}

/// A node whose highest layer is `L`.
pub struct Node<L> {
    /// The data directory.
    pub dir: TempDir,
    /// The data plane.
    pub velod: Fake,
    /// The running services.
    pub services: Arc<L>,
    /// The owner of the node's tasks, unless it has crashed. Direct calls of the services use the node's clock, and
    /// their tasks end with the node, only inside its scope.
    pub supervisor: Option<Supervisor>,
    /// The clock for a restart.
    pub clock: Arc<dyn Clock>,
    /// The settings for a restart.
    pub setup: Setup,
}

impl<L: TestLayer> Node<L> {
    async fn start(dir: TempDir, velod: Fake, setup: Setup, origin: Option<Origin>) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let supervisor = Supervisor::new(Arc::clone(&clock));
        let services = start_services(&supervisor, setup.clone(), &velod, origin, NO_LOOPS).await;
        Self { dir, velod, services, supervisor: Some(supervisor), clock, setup }
    }

    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.velod.node
    }

    /// Sets the liveness of a member in this node's roster.
    pub fn set_liveness(&self, member: &Self, liveness: Liveness) {
        self.services.core().cluster.roster().set_liveness(member.id(), liveness);
    }

    /// Gives this node a newer record of a member. The member itself does not change.
    pub async fn learn_record(&self, member: &Self, software: String, left: bool) {
        let core = self.services.core();
        let known = core.cluster.roster().get(&member.id()).expect("a member").member.record.clone();
        let record = MemberRecord { software, left, version: known.version + 1, ..known };
        let signed = member.services.core().cluster.identity.load().signer.sign(&record);
        assert_eq!(core.sync.apply_record(SignedRecord::Member(signed)).await, Ok(true));
    }

    /// Starts further loops.
    pub async fn start_loops(&self, names: &'static [&'static str]) {
        let supervisor = self.supervisor.as_ref().expect("the node runs");
        start_node(Arc::clone(&self.services) as _, supervisor, None, Selection::Only(names))
            .await
            .expect("started");
    }

    /// Stops all tasks of the control service.
    pub fn crash(&mut self) {
        self.supervisor = None;
    }

    /// Restarts the control service with the same disk and velod, and without loops.
    pub async fn restart(&mut self) {
        self.restart_with(NO_LOOPS).await;
    }

    /// Like [`Self::restart`], with these loops.
    pub async fn restart_with(&mut self, loops: Selection) {
        self.crash();
        self.setup.profile.seeds.clear();
        let supervisor = self.supervisor.insert(Supervisor::new(Arc::clone(&self.clock)));
        self.services = start_services(supervisor, self.setup.clone(), &self.velod, None, loops).await;
    }
}

impl AntiEntropy {
    /// Merges one record.
    pub async fn apply_record(&self, record: SignedRecord) -> Result<bool, String> {
        self.apply_records(vec![record]).await.pop().expect("one result")
    }
}

/// Returns the profile of a node on loopback.
pub fn profile(name: &str, port: u16) -> Profile {
    Profile {
        is_target: true,
        is_ephemeral: false,
        name: name.to_owned(),
        zone: "z".to_owned(),
        addresses: vec![([127, 0, 0, 1], port).into()],
        gossip: ([127, 0, 0, 1], port).into(),
        address_resolver: None,
        fabrics: vec!["tcp".to_owned()],
        seeds: Vec::new(),
    }
}

/// Returns default settings with an unreachable hub.
pub fn setup(dir: &TempDir, name: &str, port: u16) -> Setup {
    Setup {
        data_dir: dir.path().to_owned(),
        profile: profile(name, port),
        hub: "http://127.0.0.1:9".to_owned(),
        early_ranges: true,
        hub_config: velo_config::Hub { revalidate_s: 0, ..Default::default() },
        oci: velo_config::Oci::default(),
        names: velo_config::Names::default(),
        copies_kept_versions: true,
        repair_after: Duration::from_secs(1),
        repositories: velo_config::Repositories::default(),
        audit: velo_config::Audit::default(),
        builds: Default::default(),
        allows_anonymous: true,
        incoming_dirs: Vec::new(),
    }
}

async fn start_services<L: TestLayer>(
    supervisor: &Supervisor,
    setup: Setup,
    velod: &Fake,
    origin: Option<Origin>,
    loops: Selection,
) -> Arc<L> {
    let open = async {
        let core = Core::open(setup.clone(), Velod::new(velod.clone()), origin, None).await.expect("opened");
        L::start(core, setup).await
    };
    let services = supervisor.scope().enter(Box::pin(open)).await;
    start_node(Arc::clone(&services) as _, supervisor, None, loops).await.expect("started");
    services
}

/// Joins a new data directory through the first node.
pub async fn join(first: &Core, dir: &TempDir, secret: [u8; 16]) -> Result<Joined, String> {
    let files = Paths::new(dir.path().to_owned());
    std::fs::create_dir_all(files.identity_dir()).expect("a folder");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key").serialize_pem();
    std::fs::write(files.node_key(), &key).expect("written");
    let request = velo_authority::create_csr(&key).expect("a request");
    let request = JoinRequest { version: JOIN_VERSION, secret, request };
    let payload = postcard::to_vec(&request).expect("serialisable");
    let reply = first.admission.handle_unauthenticated(([127, 0, 0, 1], 9).into(), &payload).await;
    let reply = reply.map_err(|refusal| refusal.message)?;
    let joined: Joined = postcard::from_bytes(&reply).expect("a response");
    std::fs::write(files.node_certificate(), velo_authority::pem(&joined.certificate)).expect("written");
    std::fs::write(files.ca_certificate(), velo_authority::pem(&joined.authority)).expect("written");
    Ok(joined)
}

/// Starts `count` synchronised nodes.
pub async fn cluster<L: TestLayer>(count: u16, origin: Option<&Path>) -> (Vec<Node<L>>, Arc<Net>) {
    cluster_with_setup(count, |_| origin, |_| ()).await
}

/// Like [`cluster`], with a separate origin for each node and a modified configuration.
pub async fn cluster_with_setup<'a, L: TestLayer>(
    count: u16,
    origin: impl Fn(u16) -> Option<&'a Path>,
    change: impl Fn(&mut Setup),
) -> (Vec<Node<L>>, Arc<Net>) {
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
    let node = velo_authority::init(dir.path(), "test").expect("a cluster").node;
    let velod = Fake::new(node, &net);
    let first = setup(&dir, "n0", 7000);
    let mut nodes = vec![Node::<L>::start(dir, velod, first, open(0)).await];
    for n in 1..count {
        let dir = tempfile::tempdir().expect("a directory");
        let token =
            nodes[0].services.core().admission.create_token(1, Duration::from_secs(60)).expect("a token");
        let joined = join(nodes[0].services.core(), &dir, token.secret).await.expect("joined");
        let velod = Fake::new(Identity::load(dir.path()).expect("an identity").node, &net);
        let mut setup = setup(&dir, &format!("n{n}"), 7000 + n);
        setup.profile.seeds = joined.members;
        nodes.push(Node::start(dir, velod, setup, open(n)).await);
    }
    for _ in 0..2 {
        for node in &nodes[1..] {
            node.services.core().sync.sync_with(nodes[0].id()).await.expect("synced");
        }
    }
    (nodes, net)
}

/// Waits for a condition, for at most a minute.
pub async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..6000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{description}: timed out after one minute");
}
