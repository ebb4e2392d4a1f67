//! Tests of the HTTP API against a fake velod.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use tower::ServiceExt as _;
use velo_api::*;
use velo_api::{JobPhase, PeerState};
use velo_http_server::reader::MAX_PENDING_BLOBS;
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, PackBuilder, PackStep, SizedBlob, TreeBuilder};
use velo_peers::membership::{CheckedMember, Liveness};
use velo_peers::signed::Signer;
use velo_socket::JobState;

use super::*;
use crate::ports::{git_router, hub_router, s3_router};
use crate::tests::{Node, cluster, until};

struct TestResponse {
    status: StatusCode,
    headers: axum::http::HeaderMap,
    body: Vec<u8>,
}

impl TestResponse {
    fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {:?}", self.text()))
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    fn code(&self) -> (u16, String) {
        (self.status.as_u16(), self.json::<ErrorBody>().error.code)
    }

    fn header(&self, name: header::HeaderName) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("text"))
    }
}

struct Caller(Router);

impl Caller {
    fn new(node: &Node) -> Self {
        let address = ([127, 0, 0, 1], 7441).into();
        Self(router(
            Arc::clone(&node.services),
            "secret",
            Addresses { http: address, gossip: address },
            HostNames::default(),
        ))
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> TestResponse {
        let mut request = Request::builder().method(method).uri(path).header("host", "127.0.0.1:7441");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if !body.is_empty() {
            request = request.header("content-type", "application/json");
        }
        let request = request.body(Body::from(body.to_owned())).expect("a request");
        let response = self.0.clone().oneshot(request).await.expect("a response");
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, 64 << 20).await.expect("a body").to_vec();
        TestResponse { status: parts.status, headers: parts.headers, body }
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.send("GET", path, &[("authorization", "Bearer secret")], "").await
    }

    async fn request(&self, method: &str, path: &str, body: &str) -> TestResponse {
        self.send(method, path, &[("authorization", "Bearer secret")], body).await
    }
}

#[test]
fn a_non_loopback_api_causes_a_warning() {
    for listen in
        ["0.0.0.0:7441", "192.0.2.1:7441", "[::]:7441", "[2001:db8::1]:7441", "[::ffff:192.0.2.1]:7441"]
    {
        let warning =
            exposure_warning(listen.parse().expect("an address")).unwrap_or_else(|| panic!("{listen}"));
        assert!(warning.contains("`http.listen`") && warning.contains("unencrypted"), "{warning}");
    }
    for listen in ["127.0.0.1:7441", "127.1.2.3:7441", "[::1]:7441", "[::ffff:127.0.0.1]:7441"] {
        assert_eq!(exposure_warning(listen.parse().expect("an address")), None, "{listen}");
    }
}

#[tokio::test]
async fn a_token_is_needed_for_all_but_health() {
    let (nodes, _net) = cluster(1, None).await;
    let caller = Caller::new(&nodes[0]);
    for path in ["/v1/status", "/v1/peers", "/v1/refs", "/metrics", "/v1/blobs/x", "/nothing"] {
        assert_eq!(caller.send("GET", path, &[], "").await.code(), (401, "denied".to_owned()), "{path}");
    }
    assert_eq!(caller.send("GET", "/healthz", &[], "").await.status, 200);
    assert_eq!(caller.send("GET", "/readyz", &[], "").await.status, 200);
    assert_eq!(caller.get("/nothing").await.code(), (404, "not_found".to_owned()));
    let large = format!("{{\"id\":\"{}\"}}", "x".repeat(velo_api::routes::MAX_BODY_BYTES));
    assert_eq!(caller.request("PUT", "/v1/refs/a", &large).await.status, 413);
    assert_eq!(caller.request("PUT", "/v1/refs/a", "{\"id\":").await.code().1, "invalid");
    assert_eq!(caller.request("POST", "/v1/pull", "{\"what\":[],\"more\":1}").await.code().1, "invalid");
    let metrics = caller.get("/metrics").await.text();
    assert!(
        metrics.contains("velo_blobs_total 0") && metrics.contains("velo_control_http_refused_total 6"),
        "{metrics}"
    );
    let status: StatusView = caller.get("/v1/status").await.json();
    assert!(status.velod_connected && status.authority && status.members == 1, "{status:?}");
}

#[tokio::test]
async fn all_ports_reject_cross_origin_requests() {
    let (nodes, _net) = cluster(1, None).await;
    let services = || Arc::clone(&nodes[0].services);
    let names = HostNames::default;
    let ports = [
        ("metrics", metrics_router(services(), names()), "/metrics"),
        ("hub", hub_router(services(), names()), "/api/models/a/b"),
        ("s3", s3_router(services(), velo_config::S3::default(), names()), "/"),
        ("repositories", git_router(services(), names()), "/a/info/refs?service=git-upload-pack"),
    ];
    for (name, port, path) in ports {
        for header in [("origin", "http://other.example"), ("sec-fetch-site", "cross-site")] {
            let request =
                Request::builder().uri(path).header("host", "127.0.0.1:7441").header(header.0, header.1);
            let response = port.clone().oneshot(request.body(Body::empty()).expect("a request")).await;
            assert_eq!(response.expect("a response").status(), StatusCode::FORBIDDEN, "{name}: {header:?}");
        }
    }
}

#[tokio::test]
async fn names_and_peers() {
    let (nodes, _net) = cluster(2, None).await;
    let caller = Caller::new(&nodes[0]);
    let other = Caller::new(&nodes[1]);
    let id = ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(b"x") }.to_string();
    let put = format!("{{\"id\":\"{id}\",\"expect\":0}}");
    let created: RefView = caller.request("PUT", "/v1/refs/models/llama-3:prod", &put).await.json();
    assert_eq!((created.version, created.writer_name.as_str(), created.history.len()), (1, "n0", 1));
    assert_eq!(
        caller.request("PUT", "/v1/refs/models/llama-3:prod", &put).await.code(),
        (409, "conflict".to_owned())
    );
    assert_eq!(caller.request("PUT", "/v1/refs/..", &put).await.status, 400);
    assert_eq!(
        caller.request("PUT", "/v1/refs/a", "{\"id\":\"tree:12\"}").await.code(),
        (400, "invalid".to_owned())
    );
    let updated: RefView =
        other.request("PUT", "/v1/refs/models/llama-3:prod", &put.replace(":0}", ":1}")).await.json();
    assert_eq!((updated.version, updated.writer), (2, nodes[1].id().to_hex()));
    let resolved: Resolved = other.get("/v1/resolve?what=models/llama-3:prod").await.json();
    assert_eq!((resolved.id, resolved.version), (id.clone(), Some(2)));
    assert_eq!(other.get("/v1/resolve?what=models/none").await.code(), (404, "not_found".to_owned()));
    let list: Vec<RefView> = caller.get("/v1/refs").await.json();
    assert_eq!((list.len(), list[0].history.len()), (1, 0));
    assert_eq!(caller.request("DELETE", "/v1/refs/models/llama-3:prod?expect=1", "").await.status, 409);
    let removed: RefView = caller.request("DELETE", "/v1/refs/models/llama-3:prod?expect=2", "").await.json();
    assert_eq!(removed.id, id);
    assert_eq!(caller.get("/v1/refs/models/llama-3:prod").await.status, 404);

    let peers: Vec<PeerView> = caller.get("/v1/peers").await.json();
    assert_eq!(peers.iter().filter(|peer| peer.this).count(), 1);
    let token: TokenReply = caller.request("POST", "/v1/cluster/token", "{}").await.json();
    assert!(token.token.starts_with("velo1.") && token.uses == 1);
    assert_eq!(other.request("POST", "/v1/cluster/token", "{}").await.code().1, "denied");
    assert_eq!(caller.request("POST", "/v1/cluster/revoke", "{\"node\":\"nobody\"}").await.status, 404);
    let revocation: RevokeReply =
        caller.request("POST", "/v1/cluster/revoke", "{\"node\":\"n1\"}").await.json();
    assert_eq!((revocation.node, revocation.name.as_str()), (nodes[1].id().to_hex(), "n1"));
    let peers: Vec<PeerView> = caller.get("/v1/peers").await.json();
    assert_eq!(peers.iter().filter(|peer| peer.state == PeerState::Revoked).count(), 1);
}

#[tokio::test]
async fn an_unknown_name_is_requested_from_other_members() {
    let (nodes, net) = cluster(2, None).await;
    let id = format!("blob:{}", BlobId::of(b"x").to_hex());
    let put = format!("{{\"id\":\"{id}\"}}");
    // The second node misses the update.
    net.cut(nodes[1].id(), true);
    let response = Caller::new(&nodes[0]).request("PUT", "/v1/refs/models/new", &put).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
    net.cut(nodes[1].id(), false);
    let result: Resolved = Caller::new(&nodes[1]).get("/v1/resolve?what=models/new").await.json();
    assert_eq!(result.id, id);
}

#[tokio::test]
async fn blobs_and_files_of_trees_with_ranges() {
    let (nodes, _net) = cluster(1, None).await;
    let content: Vec<u8> = (0..3_000_000u32).map(|n| (n / 7) as u8).collect();
    let (blob, tree) = {
        let mut state = nodes[0].velod.state.lock();
        let blob = state.store(&content);
        let mut packs = PackBuilder::new();
        let small = BlobId::of(b"small");
        let mut pack = Vec::new();
        let mut write = |step: PackStep<'_>| -> Result<(), ()> {
            if let PackStep::Append(bytes) = step {
                pack.extend_from_slice(bytes);
            }
            Ok(())
        };
        packs.push(BlobId::of(b"tiny"), b"tiny", &mut write).expect("enough capacity");
        packs.push(small, b"small", &mut write).expect("enough capacity");
        packs.finish(&mut write).expect("closed");
        // Only the pack is stored, as after a transfer that has not indexed it yet.
        let packs = [SizedBlob { blob: state.store(&pack), size_bytes: pack.len() as u64 }];
        let mut builder = TreeBuilder::new();
        let mut file = |path: &[u8], blob, size_bytes| {
            builder.content(path, EntryKind::File, SizedBlob { blob, size_bytes }, 0).expect("an entry");
        };
        file(b"a-tiny", BlobId::of(b"tiny"), 4);
        file(b"b-small", small, 5);
        file(b"dir/large\xff", blob, content.len() as u64);
        let table = builder.finish(&packs).expect("a tree").into_bytes();
        (blob, state.store(&table))
    };
    let caller = Caller::new(&nodes[0]);
    let path = format!("/v1/blobs/{}", blob.to_hex());
    let full = caller.get(&path).await;
    assert_eq!((full.status.as_u16(), full.body == content), (200, true));
    let etag = format!("\"{}\"", blob.to_hex());
    assert_eq!((full.header(header::ETAG), full.header(header::ACCEPT_RANGES)), (etag.as_str(), "bytes"));
    let headers_with = |name, value| [("authorization", "Bearer secret"), (name, value)];
    let part = caller.send("GET", &path, &headers_with("range", "bytes=1048570-1048585"), "").await;
    assert_eq!((part.status.as_u16(), &part.body[..]), (206, &content[1_048_570..=1_048_585]));
    assert_eq!(part.header(header::CONTENT_RANGE), "bytes 1048570-1048585/3000000");
    let tail = caller.send("GET", &path, &headers_with("range", "bytes=-5"), "").await;
    assert_eq!((tail.status.as_u16(), &tail.body[..]), (206, &content[2_999_995..]));
    let past_end = caller.send("GET", &path, &headers_with("range", "bytes=3000000-"), "").await;
    assert_eq!((past_end.status.as_u16(), past_end.header(header::CONTENT_RANGE)), (416, "bytes */3000000"));
    let not_modified = caller.send("GET", &path, &headers_with("if-none-match", &etag), "").await;
    assert_eq!((not_modified.status.as_u16(), not_modified.body.len()), (304, 0));
    let mut stale = headers_with("range", "bytes=0-1").to_vec();
    stale.push(("if-range", "\"other\""));
    assert_eq!(caller.send("GET", &path, &stale, "").await.status, 200);
    let head = caller.send("HEAD", &path, &headers_with("range", "bytes=0-1"), "").await;
    assert_eq!((head.status.as_u16(), head.header(header::CONTENT_LENGTH), head.body.len()), (206, "2", 0));

    let listing: TreeView = caller.get(&format!("/v1/trees/{}", tree.to_hex())).await.json();
    assert_eq!(listing.entries[2].path, "dir/large\\xff");
    let small = caller.get(&format!("/v1/trees/{}/b-small", tree.to_hex())).await;
    assert_eq!((small.status.as_u16(), small.text().as_str()), (200, "small"));
    let small = format!("/v1/trees/{}/b-small", tree.to_hex());
    let small = caller.send("GET", &small, &headers_with("range", "bytes=1-2"), "").await;
    assert_eq!((small.status.as_u16(), small.text().as_str()), (206, "ma"));
    let file = format!("/v1/trees/{}/dir/large%5Cxff", tree.to_hex());
    let file = caller.send("GET", &file, &headers_with("range", "bytes=5-9"), "").await;
    assert_eq!(&file.body[..], &content[5..10], "{}", file.text());
    let missing = caller.get(&format!("/v1/trees/{}/dir/none", tree.to_hex())).await;
    assert_eq!(missing.code(), (404, "not_found".to_owned()));
    assert_eq!(caller.get(&format!("/v1/trees/{}", blob.to_hex())).await.code().1, "invalid", "no tree");
    assert_eq!(caller.get("/v1/blobs/nonsense").await.code().1, "not_found", "no such name");
    assert_eq!(caller.get("/v1/blobs/blob:nonsense").await.code().1, "invalid");
}

#[tokio::test]
async fn pulls_and_their_events() {
    let (nodes, _net) = cluster(2, None).await;
    let blob = nodes[1].velod.state.lock().store(b"weights");
    let caller = Caller::new(&nodes[0]);
    let body = format!("{{\"what\":[\"{}\"]}}", &blob.to_hex()[..12]);
    let job: PullReply = caller.request("POST", "/v1/pull", &body).await.json();
    assert_eq!(job.ids, [blob.to_string()]);
    let events = caller.get(&format!("/v1/jobs/{}/events", job.job)).await;
    assert_eq!(events.header(header::CONTENT_TYPE), "text/event-stream");
    let text = events.text();
    assert_eq!(text.matches("event: progress\n").count(), 2, "{text}");
    assert!(
        text.contains("\"state\":\"waiting\"")
            && text.trim_end().ends_with('}')
            && text.contains("\"complete\"")
    );
    let holders: Vec<Holders> = caller.get(&format!("/v1/where?id={blob}")).await.json();
    assert_eq!((holders[0].holders.len(), holders[0].unresponsive.len()), (2, 0));
    let sources: SourcesReply =
        caller.request("POST", "/v1/sources", &format!("{{\"job\":{}}}", job.job)).await.json();
    assert_eq!(sources.sources, [nodes[1].id().to_hex()]);
    let cancelled: JobView = caller.request("DELETE", &format!("/v1/jobs/{}", job.job), "").await.json();
    assert_eq!(cancelled.state, JobPhase::Cancelled);
    assert_eq!(caller.get("/v1/jobs/1").await.code(), (404, "not_found".to_owned()));
    assert_eq!(caller.get("/v1/jobs/x").await.code(), (400, "invalid".to_owned()));
    assert_eq!(caller.request("POST", "/v1/pull", "{\"what\":[]}").await.status, 400);
    assert_eq!(caller.request("POST", "/v1/origin/put", &format!("{{\"id\":\"{blob}\"}}")).await.status, 409);
}

#[tokio::test]
async fn a_disconnected_reader_leaves_no_job() {
    let (nodes, _net) = cluster(2, None).await;
    let caller = Caller::new(&nodes[0]);
    let path = format!("/v1/blobs/{}", BlobId::of(b"nowhere").to_hex());
    let state = || nodes[0].velod.state.lock().jobs.values().map(|job| job.state.clone()).collect::<Vec<_>>();
    tokio::select! {
        _ = caller.get(&path) => panic!("the request should still be waiting"),
        () = until("the job has started", || !state().is_empty()) => {}
    }
    until("the job is cancelled", || state() == [JobState::Cancelled]).await;
    // A reader that disconnects before its job has started.
    let aborted = tokio::time::timeout(Duration::from_micros(1), caller.get(&path)).await;
    assert!(aborted.is_err());
    tokio::time::sleep(Duration::from_millis(300)).await;
    until("no job waits", || state().iter().all(|state| *state == JobState::Cancelled)).await;
    let response = caller.get(&path).await;
    assert_eq!(response.code(), (404, "not_found".to_owned()), "the request times out");
    until("no job waits", || state().iter().all(|state| *state == JobState::Cancelled)).await;
}

#[tokio::test]
async fn pulls_only_the_requested_file_at_interactive_priority() {
    let (nodes, _net) = cluster(1, None).await;
    let contents = [vec![1u8; 200_000], vec![2u8; 300_000]];
    let mut builder = TreeBuilder::new();
    for (content, path) in contents.iter().zip([b"a", b"b"]) {
        let sized_blob = SizedBlob { blob: BlobId::of(content), size_bytes: content.len() as u64 };
        builder.content(path, EntryKind::File, sized_blob, 0).expect("an entry");
    }
    let table = builder.finish(&[]).expect("a tree").into_bytes();
    let tree = nodes[0].velod.state.lock().store(&table);
    let caller = Caller::new(&nodes[0]);
    let path = format!("/v1/trees/{}/b", tree.to_hex());
    let deliver = async {
        until("the pull has started", || !nodes[0].velod.state.lock().jobs.is_empty()).await;
        let mut state = nodes[0].velod.state.lock();
        let (priority, sizes) = state.last_pull.clone();
        assert_eq!(priority, Priority::Interactive, "a client is waiting");
        assert_eq!(sizes, [Some(300_000)]);
        state.store(&contents[1]);
    };
    let (response, ()) = tokio::join!(caller.get(&path), deliver);
    assert_eq!((response.status.as_u16(), response.body == contents[1]), (200, true));
    let jobs = nodes[0].velod.state.lock().jobs.clone();
    let roots: Vec<BlobId> = jobs.values().flat_map(|job| &job.roots).map(|root| root.blob).collect();
    assert_eq!(roots, [BlobId::of(&contents[1])]);
}

#[tokio::test]
async fn reads_of_incomplete_blobs_are_limited() {
    let (nodes, _net) = cluster(1, None).await;
    let caller = Caller::new(&nodes[0]);
    let path = |number: usize| format!("/v1/blobs/{}", BlobId::of(&number.to_le_bytes()).to_hex());
    let paths: Vec<String> = (0..MAX_PENDING_BLOBS + 3).map(path).collect();
    let readers: FuturesUnordered<_> = paths.iter().map(|path| caller.get(path)).collect();
    let first: Vec<TestResponse> = readers.take(3).collect().await;
    assert!(
        first.iter().all(|response| response.status == StatusCode::TOO_MANY_REQUESTS),
        "excess readers are rejected"
    );
}

#[tokio::test]
async fn a_thousand_readers_share_one_job() {
    let (nodes, _net) = cluster(1, None).await;
    let caller = Caller::new(&nodes[0]);
    let path = format!("/v1/blobs/{}", BlobId::of(b"wanted").to_hex());
    let readers: FuturesUnordered<_> = (0..1000).map(|_| caller.get(&path)).collect();
    let deliver = async {
        until("the pull has started", || !nodes[0].velod.state.lock().jobs.is_empty()).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        nodes[0].velod.state.lock().store(b"wanted");
    };
    let (responses, ()) = tokio::join!(readers.collect::<Vec<TestResponse>>(), deliver);
    assert!(responses.iter().all(|response| response.status == 200 && response.body == b"wanted"[..]));
    assert_eq!(nodes[0].velod.state.lock().jobs.len(), 1);
}

#[tokio::test]
async fn lists_holders_when_the_origin_fails() {
    let folder = tempfile::tempdir().expect("a folder");
    let (nodes, _net) = cluster(1, Some(folder.path())).await;
    let blob = nodes[0].velod.state.lock().store(b"here");
    // A symlink loop makes the origin fail.
    let link = folder.path().join("velo-1");
    std::os::unix::fs::symlink(&link, &link).expect("a link to itself");
    assert!(nodes[0].services.transfers.origin.as_ref().expect("an origin").has(&blob).await.is_err());
    let response = Caller::new(&nodes[0]).get(&format!("/v1/where?id={blob}")).await;
    let result: Vec<Holders> = response.json();
    assert_eq!((result[0].holders.len(), result[0].origin), (1, None));
}

#[tokio::test]
async fn only_a_purge_in_the_origin_needs_the_listing_of_the_backup() {
    let folder = tempfile::tempdir().expect("a folder");
    let content = folder.path().join("velo-1");
    std::fs::create_dir(&content).expect("a directory");
    let (nodes, _net) = cluster(1, Some(folder.path())).await;
    nodes[0].services.transfers.folder.confirm().await.expect("the folder is in use");
    // The folder is now an empty mount point, whose backup may be all that knows the name.
    std::fs::remove_dir(&content).expect("removed");
    let caller = Caller::new(&nodes[0]);
    for origin in [true, false] {
        let body = format!(r#"{{"what":"saved","dry_run":true,"origin":{origin}}}"#);
        let text = caller.request("POST", "/v1/purges", &body).await.text();
        assert_eq!(text.contains("mount the shared folder"), origin, "{text}");
    }
}

#[tokio::test]
async fn the_page_needs_no_token_but_its_events_do() {
    let (nodes, _net) = cluster(2, None).await;
    let caller = Caller::new(&nodes[0]);
    for (path, kind) in [("/", "text/html"), ("/page.css", "text/css"), ("/page.js", "text/javascript")] {
        let file = caller.send("GET", path, &[], "").await;
        assert!(file.status == 200 && file.header(header::CONTENT_TYPE).starts_with(kind), "{path}");
        assert!(file.header(header::CONTENT_SECURITY_POLICY).starts_with("default-src 'none'"), "{path}");
    }
    assert_eq!(caller.send("GET", "/v1/live", &[], "").await.status, 401);
    let request =
        Request::get("/v1/live").header("host", "127.0.0.1").header("authorization", "Bearer secret");
    let response =
        caller.0.clone().oneshot(request.body(Body::empty()).expect("a request")).await.expect("a response");
    let mut events = response
        .into_body()
        .into_data_stream()
        .map(|part| String::from_utf8_lossy(&part.expect("an event chunk")).into_owned());
    for name in ["history", "members", "now"] {
        let event = events.next().await.expect("an event");
        assert!(event.starts_with(&format!("event: {name}\n")), "{event}");
    }
}

#[tokio::test]
async fn a_drained_node_rejects_pulls_and_is_not_a_holder() {
    let (nodes, _net) = cluster(2, None).await;
    let blob = nodes[0].velod.state.lock().store(b"weights");
    let drained = Caller::new(&nodes[0]);
    let other = Caller::new(&nodes[1]);
    let holders =
        async || other.get(&format!("/v1/where?id={blob}")).await.json::<Vec<Holders>>()[0].holders.len();
    assert_eq!(holders().await, 1);
    assert_eq!(drained.request("POST", "/v1/drain", "{\"drained\":true}").await.status, 200);
    assert!(nodes[0].velod.state.lock().drained);
    let listed = other.get(&format!("/v1/where?id={blob}")).await.json::<Vec<Holders>>().remove(0);
    assert_eq!((listed.holders.len(), listed.unresponsive), (0, vec![nodes[0].id().to_hex()]));
    let pull = format!("{{\"what\":[\"{blob}\"]}}");
    assert_eq!(drained.request("POST", "/v1/pull", &pull).await.code(), (503, "unavailable".to_owned()));
    let status: StatusView = drained.get("/v1/status").await.json();
    assert!(status.notes.iter().any(|note| note.contains("drain --undo")), "{:?}", status.notes);
    drained.request("POST", "/v1/drain", "{\"drained\":false}").await;
    assert_eq!(holders().await, 1);
}

#[tokio::test]
async fn status_reports_down_members() {
    let (nodes, _net) = cluster(2, None).await;
    nodes[0].services.cluster.roster().set_liveness(nodes[1].id(), Liveness::Down);
    let status: StatusView = Caller::new(&nodes[0]).get("/v1/status").await.json();
    assert!(
        status.notes.iter().any(|note| note.starts_with("n1 (") && note.contains(":7001) does not answer")),
        "{:?}",
        status.notes
    );
}

#[tokio::test]
async fn a_member_generates_speed_test_content() {
    let (nodes, _net) = cluster(2, None).await;
    let caller = Caller::new(&nodes[0]);
    let created: SpeedTestReply = caller
        .request("POST", "/v1/trial", "{\"node\":\"n1\",\"count\":2,\"size_bytes\":3000000}")
        .await
        .json();
    let ids: Vec<ObjectId> = created.blobs.iter().map(|id| id.parse().expect("an id")).collect();
    assert!(ids.len() == 2 && ids[0] != ids[1]);
    let stored = nodes[1].velod.state.lock().blobs.clone();
    assert!(ids.iter().all(|id| stored.get(&id.blob).is_some_and(|content| content.len() == 3_000_000)));
    assert!(ids.iter().all(|id| !nodes[0].velod.state.lock().blobs.contains_key(&id.blob)));
    for oversized in [
        "{\"node\":\"n1\",\"count\":1001,\"size_bytes\":1}",
        "{\"node\":\"n1\",\"count\":2,\"size_bytes\":4000000000}",
    ] {
        assert_eq!(caller.request("POST", "/v1/trial", oversized).await.status, 502);
    }
    assert_eq!(
        caller.request("POST", "/v1/trial", "{\"node\":\"n7\",\"count\":1,\"size_bytes\":1}").await.status,
        404
    );
    let started = std::time::Instant::now();
    let clocks: ClocksView = caller.get("/v1/clocks").await.json();
    // Both nodes read one clock, so they differ by at most the round trip, and by rounding.
    let max_ms = started.elapsed().as_millis() as i64 + 2;
    assert!(clocks.clocks.len() == 1 && clocks.clocks[0].ahead_ms.abs() <= max_ms, "{clocks:?}");
}

#[tokio::test]
async fn scrape_size_does_not_grow_with_the_member_count() {
    let (nodes, _net) = cluster(1, None).await;
    let caller = Caller::new(&nodes[0]);
    let services = &nodes[0].services;
    let baseline_bytes = caller.get("/metrics").await.body.len();
    let record = services.cluster.roster().iter().next().expect("the local member").member.record.clone();
    for _ in 1..1000 {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key").serialize_pem();
        let signed = Signer::from_pem(key.as_bytes()).expect("a key").sign(&record);
        services.cluster.roster().merge(&CheckedMember { record: record.clone(), signed });
    }
    let started = std::time::Instant::now();
    let text = caller.get("/metrics").await.text();
    println!("{} bytes in {:?}", text.len(), started.elapsed());
    assert!(text.contains("velo_members{state=\"unknown\"} 999\n"), "{text}");
    assert!(text.len() < baseline_bytes + 100, "{} bytes, {baseline_bytes} with one member", text.len());
}
