//! Tests of each service in isolation, with a fake velod, one scripted peer, and fake dependencies
//! (`fakes.rs`).

mod fakes;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;
use velo_config::Paths;
use velo_git::Acknowledgement;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_proto::membership::MemberRecord;
use velo_proto::messages::{self, HolderLists, PeerRequest, PeerResponse, SignedRecord};
use velo_proto::refs::{Change, Refs, Step};
use velo_proto::replication::{CopyRequirement, Policies};
use velo_proto::signed::Signer;
use velo_proto::warming::{WarmContent, WarmEnd, WarmState, WarmingRequest};
use velo_socket::{Member, Priority};

use self::fakes::{
    COMPLETE, Deliveries, FixedProblem, NoSync, OneContent, OneHolder, OwnNames, RecordingSink,
};
use super::{profile, signer, until};
use crate::cluster::Cluster;
use crate::cluster::admission::Admission;
use crate::cluster::authority::{self, Authority, Tokens};
use crate::directory::{DirectoryService, Purpose};
use crate::hub::client::Upstream;
use crate::imports::{Imports, Source};
use crate::metrics::Metrics;
use crate::names::Names;
use crate::now_ms;
use crate::observe::live::Live;
use crate::observe::speed_test::SpeedTests;
use crate::peers::{PeerError, QUERY_TIMEOUT};
use crate::remote::{ObjectStores, mock};
use crate::replication::Replication;
use crate::repositories::Repositories;
use crate::resolve::Resolver;
use crate::sync::{AntiEntropy, ReplicatedTable};
use crate::transfers::Transfers;
use crate::velod::Velod;
use crate::velod::fake::{Fake, Net};
use crate::warming::Warming;
use velo_api::SpeedTestRequest;

/// A cluster of this node and one scripted peer.
struct Fixture {
    dir: TempDir,
    velod: Fake,
    cluster: Arc<Cluster>,
    refs: Option<Refs>,
    policies: Option<Policies>,
    peer: NodeId,
    /// The requests that the peer has received.
    requests: Arc<Mutex<Vec<PeerRequest>>>,
}

impl Fixture {
    /// Creates a fixture whose peer responds with `respond`.
    async fn new(respond: impl Fn(&PeerRequest) -> PeerResponse + Send + 'static) -> Self {
        Self::with(&signer(), respond).await
    }

    async fn with(peer: &Signer, respond: impl Fn(&PeerRequest) -> PeerResponse + Send + 'static) -> Self {
        let (dir, net) = (tempfile::tempdir().expect("a directory"), Arc::new(Net::default()));
        let node = authority::init(dir.path(), "test").expect("a cluster").node;
        let (velod, peer, requests) =
            (Fake::new(node, &net), peer.public(), Arc::new(Mutex::new(Vec::new())));
        let mut calls = Velod::new(Fake::new(peer, &net)).serve().await.expect("it serves");
        let received = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Some(call) = calls.recv().await {
                let request: PeerRequest = messages::decode(&call.payload).expect("a request");
                let reply = messages::encode(&respond(&request));
                received.lock().push(request);
                call.respond(Ok(reply)).await;
            }
        });
        let mut profile = profile("alone", 7000);
        profile.seeds =
            vec![Member { node: peer, name: "other".to_owned(), addresses: vec![], zone: "z".to_owned() }];
        let authority = Authority::open(dir.path()).expect("it is here");
        let files = Paths::new(dir.path().to_owned());
        let opened = Cluster::open(
            files,
            profile,
            Some(&authority),
            Velod::new(velod.clone()),
            Arc::new(Metrics::new()),
        );
        let (cluster, refs, policies) = opened.await.expect("it opens");
        cluster.publish(false, true).await;
        Self { dir, velod, cluster, refs: Some(refs), policies: Some(policies), peer, requests }
    }

    fn admission(&self) -> Arc<Admission> {
        let files = Paths::new(self.dir.path().to_owned());
        let authority = Authority::open(self.dir.path()).expect("it is here");
        let tokens = Tokens::open(&files).expect("tokens");
        Arc::new(Admission::new(Arc::clone(&self.cluster), Some((authority, tokens))))
    }

    fn names(&mut self) -> Arc<Names> {
        Arc::new(Names::new(Arc::clone(&self.cluster), self.refs.take().expect("once")))
    }

    fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster)
    }

    /// The other member has everything.
    fn holder(&self) -> OneHolder {
        OneHolder(self.peer)
    }

    /// Returns fake jobs that fetch these contents.
    fn deliveries(&self, contents: &[&'static [u8]]) -> Deliveries {
        Deliveries { velod: self.velod.clone(), contents: contents.to_vec() }
    }

    fn received(&self, what: impl Fn(&PeerRequest) -> bool) -> bool {
        self.requests.lock().iter().any(what)
    }
}

fn blob(content: &[u8]) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(content) }
}

/// A member that has everything that it is asked for, and knows nobody else.
fn has_all(request: &PeerRequest) -> PeerResponse {
    match request {
        PeerRequest::Have { ids, .. } => PeerResponse::Have(vec![Some(COMPLETE); ids.len()]),
        PeerRequest::Find { .. } | PeerRequest::FindPrefix(_) => {
            PeerResponse::HolderLists(HolderLists::default())
        }
        _ => PeerResponse::Done,
    }
}

#[tokio::test]
async fn peer_requests_distinguish_their_failures() {
    let fixture = Fixture::new(|request| match request {
        PeerRequest::Clock => PeerResponse::Clock(7),
        request => has_all(request),
    })
    .await;
    let peers = fixture.cluster.peers();
    assert!(matches!(
        peers.request(fixture.peer, &PeerRequest::Clock, QUERY_TIMEOUT).await,
        Ok(PeerResponse::Clock(7))
    ));
    let nobody = signer().public();
    let silent = peers.request(nobody, &PeerRequest::Clock, QUERY_TIMEOUT).await;
    assert!(matches!(silent, Err(PeerError::Unreachable(node, _)) if node == nobody), "{silent:?}");
    peers.expires_ms.store(1, Ordering::Relaxed);
    let expired = peers.request(fixture.peer, &PeerRequest::Clock, QUERY_TIMEOUT).await;
    assert!(matches!(expired, Err(PeerError::Expired(_))), "{expired:?}");
}

#[tokio::test]
async fn the_cluster_stores_its_record_and_reaches_its_seeds() {
    let fixture = Fixture::new(has_all).await;
    let cluster = &fixture.cluster;
    assert_eq!(cluster.reachable(), [fixture.peer]);
    assert!(cluster.own_record().is_some());
    let kept = ("members".to_owned(), cluster.node.as_bytes().to_vec());
    assert!(fixture.velod.state.lock().metadata.contains_key(&kept));
    let (confirmed, silent) = cluster.broadcast(Vec::new()).await;
    assert_eq!((confirmed, silent), (vec![fixture.peer], vec![]));
}

#[tokio::test]
async fn admission_issues_tokens_and_broadcasts_revocations() {
    let fixture = Fixture::new(has_all).await;
    let admission = fixture.admission();
    assert!(admission.make_token(1, Duration::from_secs(60)).is_ok());
    let reason = admission.make_token(1, Duration::from_secs(1 << 40)).expect_err("too long").to_string();
    assert!(reason.contains("at most a year"), "{reason}");
    let revoked = signer().public();
    let revoking = admission.revoke(revoked).await.expect("revoked");
    assert_eq!(revoking.confirmed, [fixture.peer]);
    assert!(fixture.cluster.revoked(&revoked));
    let elsewhere = Admission::new(fixture.cluster(), None);
    assert!(elsewhere.make_token(1, Duration::from_secs(60)).is_err(), "the authority is not here");
}

#[tokio::test]
async fn name_changes_are_broadcast_and_wake_subscribers() {
    let peer = signer();
    let mut fixture = Fixture::with(&peer, has_all).await;
    let names = fixture.names();
    let change =
        |name: &str| Change { name: name.parse().expect("a name"), id: Some(blob(b"x")), expect: Some(0) };
    let held = names.change_ref(change("models/a:1")).await.expect("set");
    assert_eq!(held.current.id(), Some(blob(b"x")));
    assert!(fixture.received(
        |request| matches!(request, PeerRequest::Push(news) if matches!(news[..], [SignedRecord::Ref(_)]))
    ));
    assert!(names.change_ref(change("models/a:1")).await.is_err(), "it exists now");

    // A name from another member wakes the subscribers.
    let theirs = Refs::new(fixture.cluster.id).change(&change("models/b:1"), &peer, now_ms(), |_| false);
    let Ok(Step::Write(theirs)) = theirs else { panic!("nobody else writes it: {theirs:?}") };
    assert_eq!(names.apply_refs(fixture.peer, vec![theirs.signed]).await, [Ok(true)]);
    let woken = tokio::time::timeout(Duration::from_secs(10), names.changed.notified());
    woken.await.expect("other services were woken");
    let known = names.resolve_name(&"models/b:1".parse().expect("a name"));
    assert_eq!(known.map(|(id, _)| id), Some(blob(b"x")));
}

#[tokio::test]
async fn the_directory_finds_holders() {
    let fixture = Fixture::new(has_all).await;
    let directory = Arc::new(DirectoryService::new(fixture.cluster()).expect("randomness"));
    let mut responses = directory.search(&[BlobId::of(b"x")], Purpose::List);
    let (node, holdings) = responses.recv().await.expect("an answer");
    assert_eq!(node, fixture.peer);
    assert!(holdings.expect("it answers")[0].as_ref().is_some_and(|holding| holding.complete));
}

#[tokio::test]
async fn an_id_prefix_is_resolved_by_a_peer() {
    let (known, other) = (blob(b"x"), blob(b"y"));
    let fixture = Fixture::new(move |request| match request {
        PeerRequest::Resolve(_) => PeerResponse::Ids(vec![(known.blob, Some(known)), (other.blob, None)]),
        request => has_all(request),
    })
    .await;
    let names = Arc::new(Mutex::new(Refs::new(fixture.cluster.id)));
    let resolver = Resolver::new(fixture.cluster(), names, fixture.holder());
    let prefix = known.blob.to_hex()[..12].parse().expect("a prefix");
    assert_eq!(resolver.resolve_prefix(&prefix).await.expect("found"), known);
}

#[tokio::test]
async fn a_transfer_gets_the_member_that_has_it_as_a_source() {
    let fixture = Fixture::new(has_all).await;
    let names = Arc::new(Mutex::new(Refs::new(fixture.cluster.id)));
    let transfers = Arc::new(Transfers::new(fixture.cluster(), fixture.holder(), names, None, None));
    let job = transfers.pull(vec![blob(b"x")], false, Priority::Normal).await.expect("a job");
    let sources = || fixture.velod.state.lock().sources.get(&job).cloned();
    until("it is a source", || sources() == Some(BTreeSet::from([fixture.peer]))).await;
}

#[tokio::test]
async fn an_import_brings_a_file_by_its_url() {
    // The peer declines, so this node reads the file.
    let fixture = Fixture::new(|_| PeerResponse::RetryAfter(0)).await;
    let url = mock::serve(|requests| mock::file(&requests, b"weights", &[])).await;
    let hub = Upstream { endpoint: String::new(), token: None };
    let (places, jobs) = (ObjectStores::default(), fixture.deliveries(&[]));
    let imports =
        Imports::new(fixture.cluster(), fixture.holder(), jobs, places, String::new(), &Default::default());
    let import =
        Arc::new(imports).import(Source { url: format!("{url}/file"), hub, filter: Default::default() });
    until("it has ended", || import.result().is_some()).await;
    assert_eq!(import.result().expect("it has").expect("it came"), blob(b"weights"));
    assert!(fixture.velod.state.lock().blobs.contains_key(&BlobId::of(b"weights")));
}

#[tokio::test]
async fn warming_brings_content_and_asks_the_other_member() {
    // The other member says that it has begun.
    let peer = signer();
    let fixture = Fixture::with(&peer, |request| match request {
        PeerRequest::Warm(_) => PeerResponse::Warm(Some(WarmState {
            number: 7,
            done_bytes: 0,
            total_bytes: 7,
            waiting: None,
            ended: None,
        })),
        _ => PeerResponse::RetryAfter(0),
    })
    .await;
    let own = fixture.cluster.own_record().expect("it is published");
    let own: MemberRecord = own.open().expect("a record");
    let record = peer.sign(&MemberRecord { name: "other".to_owned(), ..own });
    assert_eq!(fixture.cluster.apply_members(vec![record]).await, [Ok(true)]);
    let (here, elsewhere) = (blob(b"weights"), OneContent(blob(b"from a URL")));
    let jobs = fixture.deliveries(&[b"weights"]);
    let warming = Warming::new(fixture.cluster(), fixture.holder(), jobs, elsewhere);
    let content = WarmContent::Url { url: "http://origin/file".to_owned(), hub: None, token: None };
    for (content, id) in [(WarmContent::Id(here), here), (content.clone(), blob(b"from a URL"))] {
        let state = warming.handle(WarmingRequest::Begin(content)).await.expect("it begins");
        assert_eq!(state.expect("a state").ended, Some(WarmEnd::Complete { id, skipped_files: 0 }));
    }
    assert!(fixture.velod.state.lock().blobs.contains_key(&here.blob));

    let warm = warming.warm("file".to_owned(), content.clone(), "all").await.expect("a node is up");
    assert!(warm.nodes().iter().any(|chosen| chosen.node == fixture.cluster.node));
    assert!(fixture.received(|request| matches!(request, PeerRequest::Warm(WarmingRequest::Begin(_)))));
    let refused = warming.warm("file".to_owned(), content, "9").await.expect_err("there are not so many");
    assert!(refused.to_string().contains("9 nodes were requested"), "{refused}");
}

#[tokio::test]
async fn a_policy_keeps_what_is_here() {
    let mut fixture = Fixture::new(has_all).await;
    let (policies, jobs) = (fixture.policies.take().expect("once"), fixture.deliveries(&[]));
    let (holder, second) = (OneHolder(fixture.cluster.node), Duration::from_secs(1));
    let refs = Arc::new(Mutex::new(fixture.refs.take().expect("once")));
    let names = OwnNames { identity: fixture.cluster.identity.load_full(), refs };
    let replication = Arc::new(Replication::new(fixture.cluster(), holder, jobs, names, policies, second));
    let root = blob(b"x");
    fixture.velod.state.lock().store(b"x");
    let wanted = CopyRequirement::new(1, Default::default()).expect("good");
    replication.set_policy(root, Some(wanted)).await.expect("set");
    assert!(fixture.received(|request| matches!(request, PeerRequest::Push(_))));
    tokio::spawn(Arc::clone(&replication).replication_loop());
    until("it is kept", || fixture.velod.state.lock().kept.contains(&root)).await;
    assert_eq!(replication.replication_status(None).await.len(), 1);
}

#[tokio::test]
async fn anti_entropy_gives_a_member_what_it_lacks_and_takes_what_it_has() {
    let (peer, cluster) = (signer(), [7; 32]);
    let change =
        Change { name: "models/b:1".parse().expect("a name"), id: Some(blob(b"x")), expect: Some(0) };
    let theirs = Refs::new(cluster).change(&change, &peer, now_ms(), |_| false);
    let Ok(Step::Write(name)) = theirs else { panic!("nobody else writes it: {theirs:?}") };
    let mut theirs = Policies::default();
    let wanted = CopyRequirement::new(2, Default::default()).expect("good");
    let policy = theirs.set(cluster, blob(b"x"), Some(wanted), &peer, now_ms()).expect("there is room");
    let signed = (name.signed.clone(), policy.signed.clone());
    theirs.merge(policy);
    let mut fixture = Fixture::with(&peer, move |request| match request {
        PeerRequest::Sync(knowledge) => PeerResponse::Sync {
            records: Vec::new(),
            want_members: true,
            revoked_serial: knowledge.revoked_serial,
            gossip_epoch: None,
            // They differ from those of this node.
            refs: [1; 32],
            policies: [1; 32],
        },
        PeerRequest::Names { .. } => {
            PeerResponse::Names { records: vec![name.signed.clone()], want: Vec::new() }
        }
        PeerRequest::Policies(known) => PeerResponse::Policies {
            policies: theirs.differing(known, 10, now_ms()),
            digests: theirs.digests(now_ms()),
        },
        request => has_all(request),
    })
    .await;
    let (names, policies) = (RecordingSink::default(), RecordingSink::default());
    let refs = Arc::new(Mutex::new(fixture.refs.take().expect("once")));
    let known = Arc::new(Mutex::new(fixture.policies.take().expect("once")));
    let (shared, kept) =
        (ReplicatedTable::new(refs, names.clone()), ReplicatedTable::new(known, policies.clone()));
    let sync = AntiEntropy::new(fixture.cluster(), shared, kept);
    sync.sync_with(fixture.peer).await.expect("they compare");
    let key_and_member = |request: &PeerRequest| matches!(request, PeerRequest::Push(news) if matches!(news[..], [SignedRecord::GossipKey(_), SignedRecord::Member(_)]));
    assert!(fixture.received(key_and_member));
    assert_eq!((names.0.lock().clone(), policies.0.lock().clone()), (vec![signed.0], vec![signed.1]));
}

#[tokio::test]
async fn a_repository_gets_a_log_with_a_name() {
    let mut fixture = Fixture::new(has_all).await;
    let refs = Arc::new(Mutex::new(fixture.refs.take().expect("once")));
    let names = OwnNames { identity: fixture.cluster.identity.load_full(), refs: Arc::clone(&refs) };
    let (settings, jobs) = (velo_config::Repositories::default(), fixture.deliveries(&[]));
    let repositories = Arc::new(Repositories::new(settings, fixture.cluster(), jobs, names, NoSync));
    let name = "x".parse().expect("a name");
    let path: PathBuf = repositories.repository_path(&name);
    let made = Command::new("git").args(["init", "-q", "--bare"]).arg(&path).status().expect("git runs");
    assert!(made.success());
    repositories.add_repository(&name, Vec::new(), Acknowledgement::Local).await.expect("added");
    assert!(refs.lock().live(&"repositories/x".parse().expect("a name")).is_some());
    assert!(repositories.add_repository(&name, Vec::new(), Acknowledgement::Local).await.is_err(), "twice");
}

#[tokio::test]
async fn the_live_view_shows_members_and_problems() {
    let mut fixture = Fixture::new(has_all).await;
    let refs = Arc::new(Mutex::new(fixture.refs.take().expect("once")));
    let live = Live::new(
        fixture.cluster(),
        refs,
        Arc::default(),
        vec![Arc::new(FixedProblem("a service is tired"))],
    );
    let mut moments = live.subscribe();
    tokio::spawn(Arc::new(live).live_loop());
    moments.changed().await.expect("a moment");
    let moment = Arc::clone(&moments.borrow());
    assert_eq!((moment.members, moment.members_up, moment.name.as_str()), (1, 1, "alone"));
    let confirmed = |text: &str| moment.problems.iter().any(|problem| problem.text.contains(text));
    assert!(confirmed("can be reached"), "no session is open: {:?}", moment.problems);
    assert!(confirmed("a service is tired"), "{:?}", moment.problems);
}

#[tokio::test]
async fn speed_test_content_is_created_and_requested() {
    let made = BlobId::of(b"made there");
    let fixture = Fixture::new(move |peer_request| match peer_request {
        PeerRequest::TestContent { .. } => PeerResponse::TestContent(vec![made]),
        peer_request => has_all(peer_request),
    })
    .await;
    let speed_tests = Arc::new(SpeedTests::new(fixture.cluster()));
    let blobs = speed_tests.make_test_content(2, 1000).await.expect("made");
    assert!(blobs.iter().all(|blob| fixture.velod.state.lock().blobs[blob].len() == 1000));
    let request = SpeedTestRequest { node: fixture.peer.to_hex(), count: 1, size_bytes: 10 };
    let reply = speed_tests.request_test_content(fixture.peer, &request).await.expect("an answer");
    assert_eq!(reply.blobs, [made.to_string()]);
}
