//! Knowing an id gives no access.

use serde_json::{Value, json};
use velo_object::{BlobId, ObjectId, Tree};
use velo_tests::{Cluster, Node, local};

use super::{NAME, SMALL_FILE, Token, put_model};

/// Asserts that a token can neither read an id nor get it into a name of its own.
fn assert_unusable(node: &Node, token: &Token, id: &str) {
    let mut requests = vec![
        (format!("GET /v1/{}s/{id}", &id[..4]), Value::Null),
        (format!("GET /v1/where?id={id}"), Value::Null),
        (format!("GET /v1/resolve?what={id}"), Value::Null),
        ("PUT /v1/refs/team-b/stolen".to_owned(), json!({ "id": id })),
        (format!("PUT /v1/replication/{id}"), json!({ "copies": 1 })),
        ("POST /v1/pull".to_owned(), json!({ "what": [id] })),
        ("POST /v1/warm".to_owned(), json!({ "what": id, "nodes": "all" })),
    ];
    requests.push(match id.starts_with("blob:") {
        true => (
            "POST /v1/trees".to_owned(),
            json!({ "files": [{ "path": "x", "id": id, "size_bytes": 300_000 }] }),
        ),
        false => (format!("GET /v1/trees/{id}/small"), Value::Null),
    });
    let absent = format!("{:064}", 1);
    for (request, body) in requests {
        let (status, response) = token.api(node, &request, body.to_string());
        assert_eq!(status, 403, "{request}: {response}");
        let (_, expected) =
            token.api(node, &request.replace(&id[5..], &absent), body.to_string().replace(&id[5..], &absent));
        assert_eq!(
            response.replace(&id[5..], &absent),
            expected,
            "the refusal does not reveal that it exists"
        );
    }
    assert_eq!(token.api(node, &format!("GET /v1/resolve?what={}", &id[..17]), "").0, 404);
}

#[test]
fn a_token_uses_only_the_ids_of_its_names_and_uploads() {
    let cluster = Cluster::start(2);
    let id = put_model(&cluster);
    let node = &cluster.nodes[0];
    let table = local::read(&mut node.socket(), id.parse::<ObjectId>().expect("an id").blob);
    let tree = Tree::parse(table.clone()).expect("a table");
    let [small, large] = [&b"small"[..], b"weights"].map(|path| tree.find(path).expect("an entry").blob);
    let pack = tree.packs().next().expect("a pack").blob;
    let owner = Token::create(node, "a --read team-a");
    let thief = Token::create(node, "b --write team-b");
    cluster.wait_for_names("");
    for node in &cluster.nodes {
        assert_eq!(owner.api(node, &format!("GET /v1/blobs/{large}"), "").0, 200);
        assert!(owner.api(node, &format!("GET /v1/trees/{id}/small"), "").1.contains(SMALL_FILE));
        assert_unusable(node, &thief, &id);
        for blob in [small, large, pack, tree.id()] {
            assert_unusable(node, &thief, &blob.to_string());
        }
    }

    // The table lists the files, but the thief has to supply each of them.
    let upload = |blob: BlobId, bytes: &[u8]| {
        let (status, body) =
            thief.api(node, &format!("PUT /v1/puts/{id}/{blob}?size={}", bytes.len()), bytes);
        assert_eq!(status, 200, "{body}");
    };
    let advance =
        || thief.api(node, &format!("POST /v1/puts/{id}"), json!({ "size_bytes": table.len() }).to_string());
    let lacking = || serde_json::from_str::<Value>(&advance().1).expect("JSON")["lacks_entries"].clone();
    upload(tree.id(), &table);
    assert_eq!(lacking(), json!([0, 1]));
    upload(large, &vec![0; 300_000]);
    advance();
    assert_eq!(lacking(), json!([0, 1]), "other bytes do not count");
    assert_unusable(node, &thief, &large.to_string());
    upload(large, &std::fs::read(cluster.path("model/weights")).expect("readable"));
    assert_eq!(lacking(), json!([0]));
    assert_eq!(thief.api(node, &format!("GET /v1/blobs/{large}"), "").0, 200, "it has uploaded these bytes");

    // A pack whose index names the small file has to contain it.
    let mut forged = local::read(&mut node.socket(), pack);
    let at = forged.windows(12).position(|window| window == b"confidential").expect("the file");
    forged[at] ^= 1;
    assert_eq!(thief.api(node, &format!("PUT /v1/puts/{id}"), &forged).0 / 100, 4);
    assert_eq!(lacking(), json!([0]));
    for id in [id.clone(), small.to_string(), pack.to_string()] {
        assert_unusable(node, &thief, &id);
    }
    assert_eq!(node.json(&["ref", "ls"])["refs"][0]["name"], NAME);
}

#[test]
fn no_token_with_a_scope_writes_internal_names_or_widens_itself() {
    let cluster = Cluster::start(1);
    let id = put_model(&cluster);
    let node = &cluster.nodes[0];
    let writer = Token::create(node, "writer --write *,deltas,profiles,repositories");
    // Nodes take deltas and their bases only from these names.
    for name in
        [format!("deltas/{0}/{0}", &id[5..]), format!("profiles/{}", &id[5..]), "repositories/x".to_owned()]
    {
        let (status, body) =
            writer.api(node, &format!("PUT /v1/refs/{name}"), json!({ "id": id }).to_string());
        assert_eq!(status, 403, "{name}: {body}");
    }
    let lead = Token::create(node, "lead --administer team-a --read shared --expires 1h");
    let request = |on: &str| json!({ "label": "child", "grants": [{ "right": "read", "on": on }], "expires_s": 86_400 });
    for on in ["*", "team-ab", "team", "shared", "s3://team-a"] {
        assert_eq!(lead.api(node, "POST /v1/tokens", request(on).to_string()).0, 403, "{on}");
    }
    let child = lead.json(node, "POST /v1/tokens", &request("team-a/models"));
    assert_eq!(child["expires_ms"], lead.json(node, "GET /v1/token", &Value::Null)["expires_ms"]);
    node.ok(&["token", "revoke", "lead"]);
    let (status, _) =
        super::call(node.http(), child["token"].as_str().expect("a token"), "GET /v1/status", "");
    assert_eq!(status, 401, "a token ends with its creator");
}

#[test]
fn a_token_never_releases_the_put_of_another_team() {
    let cluster = velo_tests::Cluster::start(1);
    let node = &cluster.nodes[0];
    let [first, second] = ["a --write team-a", "b --write team-b"].map(|rights| Token::create(node, rights));
    let upload = |token: &Token, content: &[u8]| {
        let id = velo_object::BlobId::of(content).to_string();
        let size = content.len();
        assert_eq!(token.api(node, &format!("PUT /v1/puts/{id}/{id}?size={size}"), content).0, 200);
        token.json(node, &format!("POST /v1/puts/{id}"), &json!({ "size_bytes": size }));
        id
    };
    let shared = upload(&first, b"shared");
    for content in [&b"shared"[..], b"old", b"current"] {
        second.json(node, "PUT /v1/refs/team-b/model", &json!({ "id": upload(&second, content) }));
    }
    for freed in [1, 0] {
        assert_eq!(
            second.json(node, "POST /v1/prune/team-b/model", &json!({ "versions": 1 }))["blobs"],
            freed
        );
    }
    node.ok(&["prune", "--all", "--old-versions"]);
    assert_eq!(node.ok(&["get", &shared, "-"]), "shared");
}

#[test]
fn each_token_changes_only_its_share_of_a_policy() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let id = put_model(&cluster);
    let owner = Token::create(node, "a --write team-a");
    let reader = Token::create(node, "b --write team-b --read team-a");
    reader.json(node, "PUT /v1/refs/team-b/base", &json!({ "id": id }));
    let set = |token: &Token, copies: u16| {
        token.json(node, &format!("PUT /v1/replication/{id}"), &json!({ "copies": copies }))["desired"]
            .clone()
    };
    let remove = |token: &Token| token.api(node, &format!("DELETE /v1/replication/{id}"), "").0;
    let desired = || node.json(&["replicate", "status"])["policies"][0]["desired"].clone();
    node.ok(&["replicate", &id, "--copies", "2"]);
    assert_eq!([set(&reader, 5), set(&owner, 3), set(&reader, 1)], [5, 5, 3]);
    assert_eq!([remove(&reader), remove(&reader)], [200, 403]);
    assert_eq!(desired(), 3);
    assert_eq!(remove(&owner), 200);
    assert_eq!(desired(), 2);
    let foreign = json!({ "copies": 1, "ends_with": NAME }).to_string();
    assert_eq!(reader.api(node, &format!("PUT /v1/replication/{id}"), foreign).0, 403);
}
