//! The requests of `ollama pull`, against a registry that behaves like ollama's own.
//!
//! They follow `server/images.go` and `server/download.go` of ollama. The registry is nginx with plain files:
//! it sends no digests, and knows manifests only by tag.

use std::fs;

use serde_json::{Value, json};
use velo_peers::mirror::Checksum;
use velo_tests::registry::random_layer;
use velo_tests::services::{Service, http, nginx};
use velo_tests::{Cluster, Node, Settings, text};

const AGENT: (&str, &str) = ("User-Agent", "ollama/0.12.0 (amd64 linux) Go/go1.24");
const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const CONFIG: &[u8] = br#"{"model_format":"gguf"}"#;

/// Two nodes that mirror a registry with one model.
struct Setup {
    cluster: Cluster,
    registry: Service,
    /// The configuration and the weights.
    blobs: [Vec<u8>; 2],
    _dir: tempfile::TempDir,
}

impl Setup {
    fn start(name: &str, directives: &str) -> Option<Self> {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = dir.path().join("v2").join(name);
        for folder in ["blobs", "manifests"] {
            fs::create_dir_all(repository.join(folder)).expect("a folder");
        }
        let store = |kind: &str, content: &[u8]| {
            let digest = Checksum::of(content).to_string();
            fs::write(repository.join("blobs").join(&digest), content).expect("written");
            json!({ "mediaType": format!("application/vnd.{kind}"), "digest": digest, "size": content.len() })
        };
        let weights = random_layer(name, 3 << 20);
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": store("docker.container.image.v1+json", CONFIG),
            "layers": [store("ollama.image.model", &weights)],
        });
        fs::write(repository.join("manifests/latest"), manifest.to_string()).expect("written");
        let registry = nginx(dir.path(), dir.path(), directives)?;
        let extra = format!("[oci]\nlisten = '127.0.0.1:0'\nregistries = ['{}']\n", registry.url());
        let environment = vec![("REGISTRY_AUTH_FILE", text(&dir.path().join("auth.json")).to_owned())];
        let cluster = Cluster::start_with(2, &Settings { extra, environment, ..Settings::default() });
        Some(Self { cluster, registry, blobs: [CONFIG.to_vec(), weights], _dir: dir })
    }

    /// Returns the name with which ollama pulls a model of the registry from a node.
    fn name_at_node(&self, name: &str) -> String {
        format!("127_0_0_1__{}--{name}", self.registry.address.port())
    }
}

fn request(node: &Node, method: &str, path: &str, headers: &[(&str, &str)]) -> (u16, String, Vec<u8>) {
    http(method, &format!("http://{}{path}", node.oci().expect("a mirror")), headers, b"")
}

#[track_caller]
fn header<'a>(head: &'a str, name: &str) -> &'a str {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).expect(head)
}

/// Pulls a model, and returns its configuration and its weights.
fn pull(node: &Node, name: &str) -> [Vec<u8>; 2] {
    let (status, _, body) = request(node, "GET", &format!("/v2/{name}/manifests/latest"), &[AGENT]);
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&body));
    let manifest: Value = serde_json::from_slice(&body).expect("a manifest");
    [&manifest["config"], &manifest["layers"][0]].map(|blob| {
        let path = format!("/v2/{name}/blobs/{}", blob["digest"].as_str().expect("a digest"));
        let (_, head, _) = request(node, "HEAD", &path, &[AGENT]);
        let size_bytes: u64 = header(&head, "content-length").parse().expect("a size");
        let (_, head, _) = request(node, "GET", &path, &[AGENT]);
        // The parts are requested without ollama's name.
        let parts = [0..size_bytes / 2, size_bytes / 2..size_bytes].map(|part| {
            let range = format!("bytes={}-{}", part.start, part.end - 1);
            request(node, "GET", header(&head, "location"), &[("Range", &range)]).2
        });
        parts.concat()
    })
}

#[test]
fn a_model_is_pulled_cold_and_then_without_its_registry() {
    let Some(mut setup) = Setup::start("Team/Model-GGUF", "") else { return };
    let name = setup.name_at_node("Team/Model-GGUF");
    assert!(pull(&setup.cluster.nodes[0], &name) == setup.blobs);
    setup.registry.kill();
    assert!(pull(&setup.cluster.nodes[1], &name) == setup.blobs);

    let unlisted = "/v2/library/model/manifests/latest";
    let (status, _, body) = request(&setup.cluster.nodes[0], "GET", unlisted, &[AGENT]);
    assert!(status == 403 && String::from_utf8_lossy(&body).contains("registry.ollama.ai"), "{status}");
}

#[test]
fn a_model_that_was_only_warmed_is_pulled_without_its_registry() {
    let Some(mut setup) = Setup::start("library/model", "") else { return };
    let url = format!("oci://{}/library/model", setup.registry.address);
    let layout = setup.cluster.path("layout");
    setup.cluster.nodes[0].ok(&["warm", &url, "--nodes", "all"]);
    setup.registry.kill();
    assert!(pull(&setup.cluster.nodes[1], &setup.name_at_node("library/model")) == setup.blobs);
    setup.cluster.nodes[1].ok(&["get", &format!("{url}?format=layout"), text(&layout)]);
    assert!(fs::read_to_string(layout.join("index.json")).expect("an index").contains(MANIFEST_TYPE));
}

#[test]
fn the_location_of_a_private_blob_grants_no_access() {
    let login = "if ($http_authorization != 'Bearer secret') { return 401; }";
    let Some(setup) = Setup::start("team/model", login) else { return };
    let node = &setup.cluster.nodes[0];
    let path = format!("/v2/{}/blobs/{}", setup.name_at_node("team/model"), Checksum::of(CONFIG));
    let token = ("Authorization", "Bearer secret");
    let (_, head, _) = request(node, "GET", &path, &[AGENT, token]);
    let location = header(&head, "location");
    assert_eq!(request(node, "GET", location, &[token]).2, CONFIG);
    assert_eq!(request(node, "GET", location, &[]).0, 401);
}
