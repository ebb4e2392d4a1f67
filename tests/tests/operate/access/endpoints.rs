//! The routes of the other ports with every kind of token.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use velo_tests::bucket::request_as;
use velo_tests::repository::{Author, git, try_git};
use velo_tests::services::http;
use velo_tests::{Cluster, Node, has_program, skip, text};

use super::{NAME, SMALL_FILE, Token, Upstream, call, is_refusal, put_model};

/// A node with all ports, and the tokens of two teams.
struct Shared {
    cluster: Cluster,
    upstream: Upstream,
    ended: [Token; 2],
    observer: Token,
    reader: Token,
    writer: Token,
    other: Token,
}

impl Shared {
    fn start(anonymous: bool) -> Self {
        let upstream = Upstream::start();
        let cluster = Cluster::start_with(1, &upstream.settings(anonymous));
        put_model(&cluster);
        let node = &cluster.nodes[0];
        let create = |right: &str, team: &str| {
            Token::create(node, &format!("{right}-{team} --{right} {team},s3://bucket/{team},hf://{team}"))
        };
        let [observer, reader, writer] = ["observe", "read", "write"].map(|right| create(right, "team-a"));
        let other = create("administer", "team-ab");
        let ended = Token::ended(node);
        Self { cluster, upstream, ended, observer, reader, writer, other }
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    /// Sends a request with each token. Only the least one that suffices may pass, and reach upstream.
    fn check(&self, what: &str, is_write: bool, send: impl Fn(Option<&Token>) -> (u16, String)) -> String {
        let refused = [&self.ended[0], &self.ended[1], &self.observer, &self.other, &self.reader];
        self.upstream.take();
        for (index, token) in
            refused[..4 + usize::from(is_write)].iter().copied().map(Some).chain([None]).enumerate()
        {
            let (status, body) = send(token);
            assert!(is_refusal(status), "{what} with token {index}: {status} {body}");
        }
        assert_eq!(self.upstream.take(), "", "{what}");
        let (status, body) = send(Some(if is_write { &self.writer } else { &self.reader }));
        assert!(!is_refusal(status), "{what} with the right token: {status} {body}");
        body
    }
}

fn bearer(token: Option<&Token>) -> &str {
    token.map_or("", |token| &token.bearer)
}

fn s3(
    node: &Node,
    token: Option<&Token>,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (u16, String) {
    let (method, target) = request.split_once(' ').expect("a method and a path");
    let (status, _, body) = match token {
        Some(token) => request_as(node, token.keys(), method, target, headers, body.as_bytes()),
        None => {
            http(method, &format!("http://{}{target}", node.s3().expect("a port")), headers, body.as_bytes())
        }
    };
    (status, String::from_utf8_lossy(&body).into_owned())
}

#[test]
fn every_operation_of_s3_checks_its_right() {
    let shared = Shared::start(false);
    let node = shared.node();
    for bucket in ["velo", "bucket"] {
        let old = format!("/{bucket}/{NAME}/small");
        let new = format!("/{bucket}/team-a/new%3Av1/file");
        let check = |request: String, is_write: bool, headers: &[(&str, &str)], body: &str| {
            shared.check(&request, is_write, |token| s3(node, token, &request, headers, body))
        };
        let content = check(format!("GET {old}"), false, &[], "");
        assert_eq!(content.contains(SMALL_FILE), bucket == "velo");
        check(format!("HEAD {old}"), false, &[], "");
        check(format!("PUT {new}"), true, &[], "new");
        assert_eq!(check(format!("GET {new}"), false, &[], "") == "new", bucket == "velo");
        check(format!("PUT {new}"), true, &[("x-amz-copy-source", &old)], "");
        let started = check(format!("POST {new}?uploads="), true, &[], "");
        let upload = started.split("UploadId>").nth(1).map_or("1", |id| id.trim_end_matches("</"));
        check(format!("PUT {new}?partNumber=1&uploadId={upload}"), true, &[], "part");
        check(format!("PUT {new}?partNumber=2&uploadId={upload}"), true, &[("x-amz-copy-source", &old)], "");
        check(format!("GET {new}?uploadId={upload}"), true, &[], "");
        check(format!("POST {new}?uploadId={upload}"), true, &[], "<CompleteMultipartUpload/>");
        check(format!("DELETE {new}?uploadId={upload}"), true, &[], "");

        let delete = "<Delete><Object><Key>team-a/new:v1/file</Key></Object></Delete>";
        for token in [&shared.reader, &shared.other] {
            shared.upstream.take();
            let (_, response) = s3(node, Some(token), &format!("POST /{bucket}?delete="), &[], delete);
            assert!(response.contains("AccessDenied") && shared.upstream.take().is_empty(), "{response}");
        }
        check(format!("DELETE {new}"), true, &[], "");
        let steal = format!("PUT /{bucket}/team-ab/stolen%3Av1/file");
        assert_eq!(s3(node, Some(&shared.other), &steal, &[("x-amz-copy-source", &old)], "").0, 403);
    }
    let list = "GET /bucket?list-type=2&prefix=team-a%2F";
    shared.check(list, false, |token| s3(node, token, list, &[], ""));
    for request in
        ["GET /bucket?list-type=2&prefix=team-a", "GET /bucket", "HEAD /elsewhere", "PUT /elsewhere"]
    {
        assert_eq!(s3(node, Some(&shared.writer), request, &[], "").0, 403, "{request}");
    }
    s3(node, Some(&shared.writer), &format!("POST /velo/{NAME}%3Av1/unfinished?uploads="), &[], "");
    for request in [
        "GET /velo",
        "GET /velo?list-type=2",
        "GET /velo?delimiter=%2F&prefix=team-a%2F",
        "GET /velo?prefix=team-a%2F&uploads=",
    ] {
        let shows = |token| s3(node, Some(token), request, &[], "").1.contains("confidential");
        assert_eq!(
            [&shared.writer, &shared.other, &shared.ended[1]].map(shows),
            [true, false, false],
            "{request}"
        );
    }
    let forged = (&*shared.writer.access_key, &*shared.other.secret_key);
    assert_eq!(request_as(node, forged, "GET", &format!("/velo/{NAME}/small"), &[], b"").0, 403);
}

#[test]
fn every_route_for_the_names_of_the_hub_checks_its_right() {
    let shared = Shared::start(false);
    // Only large files are offered by Xet.
    velo_tests::content::random_file(&shared.cluster.path("model/weights"), 1, 8 << 20);
    shared.node().ok(&["put", text(&shared.cluster.path("model")), "--name", NAME]);
    let port = shared.node().hub();
    let api = format!("/api/models/velo.{NAME}");
    let requests = [
        format!("GET {api}"),
        format!("GET {api}/revision/main"),
        format!("GET {api}/tree/main"),
        format!("GET {api}/refs"),
        format!("GET {api}/commits/main"),
        format!("POST {api}/paths-info/main"),
        format!("GET /v2/velo.{NAME}/manifests/latest"),
        format!("HEAD /velo.{NAME}/resolve/main/weights"),
        format!("GET /velo.{NAME}/resolve/main/small"),
        format!("GET {api}/xet-read-token/main"),
    ];
    let responses = requests
        .map(|request| shared.check(&request, false, |token| call(port, bearer(token), &request, "")));
    let [.., file, xet] = responses;
    assert!(file.contains(SMALL_FILE), "{file}");

    assert!(call(port, &shared.reader.bearer, "GET /api/whoami-v2", "").1.contains("read-team-a"));

    // The token and the addresses of Xet end with the access token.
    let url = format!("http://{}/velo.{NAME}/resolve/main/weights", port.expect("a port"));
    let (_, head, _) =
        http("HEAD", &url, &[("Authorization", &format!("Bearer {}", shared.reader.bearer))], b"");
    let hash = head.lines().find_map(|line| line.strip_prefix("x-xet-hash: ")).expect("a hash");
    let xet = serde_json::from_str::<Value>(&xet).expect("JSON");
    let reconstruct = || {
        call(
            port,
            xet["accessToken"].as_str().expect("a token"),
            &format!("GET /v1/reconstructions/{hash}"),
            "",
        )
    };
    let (status, terms) = reconstruct();
    assert_eq!(status, 200, "{terms}");
    let address = terms.split("/xet/").nth(1).and_then(|rest| rest.split('"').next()).expect("an address");
    let read = || call(port, "", &format!("GET /xet/{address}"), "").0;
    assert!(!is_refusal(read()));
    shared.node().ok(&["token", "revoke", "read-team-a"]);
    assert_eq!((reconstruct().0, read()), (401, 401));
}

#[test]
fn every_route_of_git_checks_its_right() {
    if !has_program("git") {
        return skip("tokens for Git: git is missing");
    }
    let shared = Shared::start(false);
    let node = shared.node();
    let origin = shared.cluster.path("origin.git");
    Author::new(&origin, 1).write("main", 2);
    node.ok(&["repo", "add", text(&origin), "--name", "team-a/code"]);
    let object = format!("info/lfs/objects/{:064}", 1);
    let batch = |operation: &str| json!({ "operation": operation, "objects": [] }).to_string();
    for (method, path, is_write, body) in [
        ("GET", "info/refs?service=git-upload-pack", false, String::new()),
        ("GET", "info/refs?service=git-receive-pack", true, String::new()),
        ("POST", "git-upload-pack", false, "0000".to_owned()),
        ("POST", "git-receive-pack", true, "0000".to_owned()),
        ("POST", "info/lfs/objects/batch", false, batch("download")),
        ("POST", "info/lfs/objects/batch", true, batch("upload")),
        ("GET", &object, false, String::new()),
        ("PUT", &object, true, String::new()),
        ("GET", "info/lfs/locks", false, String::new()),
    ] {
        let request = format!("{method} /team-a/code.git/{path}");
        shared.check(&request, is_write, |token| call(node.git(), bearer(token), &request, &body));
    }
    assert!(is_refusal(call(node.git(), &shared.writer.bearer, "POST /team-a/code/webhook", "").0));
    let advertise = |name: &str| {
        let (status, body) = call(
            node.git(),
            &shared.other.bearer,
            &format!("GET /{name}.git/info/refs?service=git-upload-pack"),
            "",
        );
        (status, body.replace(name, "NAME"))
    };
    assert_eq!(advertise("team-a/code"), advertise("team-a/none"), "a refusal reveals no repository");

    let url = |token: &Token| {
        format!("http://git:{}@{}/team-a/code.git", token.bearer, node.git().expect("a port"))
    };
    let clone = shared.cluster.path("clone.git");
    git(shared.cluster.scratch.path(), &["clone", "--quiet", "--bare", &url(&shared.reader), text(&clone)]);
    let push = |token| try_git(&clone, &["push", &url(token), "main:new"]);
    let refused = String::from_utf8_lossy(&push(&shared.reader).stderr).into_owned();
    assert!(refused.contains("may not write `team-a/code`"), "{refused}");
    assert!(push(&shared.writer).status.success());
    velo_tests::wait_until("the audit log has the ref", || {
        super::audit::read_log(node, "changes.jsonl").contains("refs/heads/new 0000")
    });
}

#[test]
fn upstream_decides_on_the_mirrors_and_sees_no_token() {
    let shared = Shared::start(false);
    let node = shared.node();
    let registry = shared.upstream.url.trim_start_matches("http://");
    let requests = [
        (node.hub(), "/api/models/team-a/model".to_owned()),
        (node.hub(), "/team-a/model/resolve/main/file".to_owned()),
        (node.hub(), "/api/models?search=x".to_owned()),
        (node.oci(), format!("/v2/team-a/image/manifests/latest?ns={registry}")),
        (node.oci(), format!("/v2/team-a/image/blobs/sha256:{:064}?ns={registry}", 1)),
        (node.oci(), format!("/v2/team-a/image/tags/list?ns={registry}")),
        (node.packages(), "/pypi/simple/package/".to_owned()),
        (node.packages(), "/npm/package".to_owned()),
        (node.packages(), "/npm/-/whoami".to_owned()),
        (node.packages(), "/crates/pa/ck/package".to_owned()),
    ];
    for (port, path) in requests {
        let url = format!("http://{}{path}", port.expect("a port"));
        let send = |authorization: &str| {
            let (status, ..) = http("GET", &url, &[("Authorization", authorization)], b"");
            (status, shared.upstream.take())
        };
        for token in &shared.ended {
            assert_eq!(send(&format!("Bearer {}", token.bearer)), (401, String::new()), "{path}");
        }
        let mut requests = String::new();
        for (token, may_borrow) in [(&shared.other, false), (&shared.reader, path.contains("team-a/model"))] {
            let basic = [format!("user:{}", token.bearer), format!("{}:", token.bearer)]
                .map(|login| BASE64_STANDARD.encode(login));
            for authorization in [
                format!("Bearer {}", token.bearer),
                token.bearer.clone(),
                format!("Basic {}", basic[0]),
                format!("Basic {}", basic[1]),
            ] {
                let (status, seen) = send(&authorization);
                let logins =
                    seen.lines().filter(|line| line.to_ascii_lowercase().starts_with("authorization:"));
                assert!(
                    logins.into_iter().all(|line| may_borrow && line.ends_with("hf_of_the_node")),
                    "{path}: {seen}"
                );
                assert!(status != 403 && !seen.contains("velo_"), "{path}: {status} {seen}");
                requests += &seen;
            }
        }
        assert!(!requests.is_empty(), "{path} reaches upstream");
        assert!(!path.contains("team-a/model") || requests.contains("hf_of_the_node"), "{path}: {requests}");
        http("GET", &url, &[], b"");
        assert!(!shared.upstream.take().contains("hf_of_the_node"), "{path}");
    }
    let import = json!({ "url": "hf://team-a/another", "token": shared.reader.bearer });
    let import = &shared.reader.json(node, "POST /v1/imports", &import)["import"];
    shared.reader.api(node, &format!("GET /v1/imports/{import}?wait_ms=30000"), "");
    let seen = shared.upstream.take();
    assert!(seen.contains("team-a/another") && !seen.contains("velo_"), "{seen}");
}

#[test]
fn anonymous_access_stays_by_default() {
    let shared = Shared::start(true);
    let node = shared.node();
    for (port, request) in [
        (node.s3(), format!("GET /velo/{NAME}/small")),
        (node.hub(), format!("GET /velo.{NAME}/resolve/main/small")),
    ] {
        assert!(call(port, "", &request, "").1.contains(SMALL_FILE), "{request}");
        assert!(is_refusal(call(port, &shared.ended[1].bearer, &request, "").0), "{request}");
    }
    call(node.hub(), "", "GET /api/models/team-a/model", "");
    assert!(shared.upstream.take().contains("hf_of_the_node"));
    let port = Some(shared.upstream.metrics);
    for request in ["GET /metrics", "GET /healthz", "GET /readyz"] {
        for token in [None, Some(&shared.other), Some(&shared.ended[0]), Some(&shared.ended[1])] {
            let (status, body) = call(port, bearer(token), request, "");
            assert!(status == 200 && !body.contains("confidential"), "{request}: {status}");
        }
    }
}
