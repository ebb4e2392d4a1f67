//! What a node answers to programs: exit statuses and keys of `--json`, the routes and keys of HTTP, and
//! metrics.
//!
//! Each command is run on a node of its own with the same content. A line names what was asked and one thing
//! about the answer.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;
use velo_tests::content::{many_files, random_file};
use velo_tests::repository::{Author, git};
use velo_tests::services::http;
use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::text;

/// Adds the path and the type of each value.
fn shape(of: &str, path: &str, value: &Value, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(items) => {
            items.iter().for_each(|item| shape(of, &format!("{path}[]"), item, found));
            "list"
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(key, value)| shape(of, &format!("{path}.{key}"), value, found));
            "object"
        }
    };
    found.insert(format!("{of} → {path} {kind}"));
}

/// A node with something of everything.
pub struct Subject {
    cluster: Cluster,
    places: [PathBuf; 4],
    oid: String,
}

impl Subject {
    /// One that runs `executable`; the one of this tree without.
    pub fn new(executable: Option<PathBuf>) -> Self {
        let cluster = Cluster::start_with(1, &Settings { executable, ..Settings::default() });
        let places = ["tree", "image", "next", "origin.git"].map(|name| cluster.path(name));
        let [tree, image, next, origin] = &places;
        many_files(tree, 1, 3, 100);
        random_file(&tree.join("large"), 1, 3 << 20);
        random_file(image, 2, 2 << 20);
        let mut content = std::fs::read(image).expect("an image");
        content[5000..6000].fill(7);
        std::fs::write(next, content).expect("the next version");
        let mut author = Author::new(&cluster.path("work.git"), 1);
        author.write("main", 3);
        git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(origin)]);
        let oid = git(origin, &["rev-parse", "main"]);
        Self { cluster, places, oid }
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    /// Runs a command and adds what it answered. Words that differ from run to run are given as `{name}`.
    fn ask(&self, words: &str, exits: bool, found: &mut BTreeSet<String>) {
        let [tree, image, next, origin] = &self.places;
        let place = |name: &str| text(&self.cluster.path(name)).to_owned();
        let word = |word: &str| match word {
            "{tree}" => text(tree).to_owned(),
            "{image}" => text(image).to_owned(),
            "{next}" => text(next).to_owned(),
            "{origin}" => text(origin).to_owned(),
            "{oid}" => self.oid.clone(),
            "{dest}" => place("dest"),
            "{new}" => place(&format!("new-{}", blake3::hash(words.as_bytes()).to_hex())),
            "{secret}" => place("secret"),
            word => word.to_owned(),
        };
        let words: Vec<String> = words.split(' ').map(word).collect();
        let words: Vec<&str> = ["--json"].into_iter().chain(words.iter().map(String::as_str)).collect();
        let label = words[1..].join(" ");
        let label = self.places.iter().fold(label, |label, place| label.replace(text(place), "PATH"));
        let label = label.replace(text(self.cluster.scratch.path()), "").replace(&self.oid, "OID");
        let label = label.split(' ').filter(|word| !word.starts_with("/new-")).collect::<Vec<_>>().join(" ");
        let output = self.node().run(&words);
        if exits {
            found.insert(format!("{label} → exits {}", output.status.code().expect("no signal")));
        }
        // Errors are told on standard error.
        let answer = if output.stdout.is_empty() { &output.stderr } else { &output.stdout };
        for line in String::from_utf8_lossy(answer).lines() {
            if let Ok(value) = serde_json::from_str(line) {
                shape(&label, "", &value, found);
            }
        }
    }

    /// What commands answer.
    pub fn commands(&self) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        std::fs::write(self.cluster.path("secret"), "correct horse").expect("a passphrase");
        let all = [
            "put {tree} --name models/m:1",
            "put {tree} --base models/m:1",
            "put {image} --name files/f",
            "put /nonexistent",
            "get models/m:1 {dest}",
            "get models/m:1 {dest}",
            "get files/f {new} --explain",
            "get models/none {new}",
            "get blob:0000000000000000000000000000000000000000000000000000000000000000 {new} --wait 1s",
            "stat models/m:1",
            "stat files/f",
            "stat no-such-name",
            "where models/m:1",
            "where blob:0000000000000000000000000000000000000000000000000000000000000000",
            "ls",
            "ls --all",
            "ls models/m:1",
            "ls models/m:1 none",
            "ref ls",
            "ref log models/m:1",
            "ref set models/other models/m:1",
            "ref set models/other files/f --expect 1",
            "ref set models/other files/f --expect 1",
            "ref rm models/other",
            "ref log models/other",
            "pin models/m:1",
            "unpin models/m:1",
            "replicate models/m:1 --copies 1",
            "replicate status",
            "replicate models/m:1 --zone default=1",
            "replicate models/m:1 --zone default",
            "rm models/m:1",
            "replicate rm models/m:1",
            "replicate rm models/m:1",
            "repo add {origin} --name project",
            "repo ls",
            "repo status project",
            "repo ack project local",
            "repo index project",
            "repo cat {oid} --stat",
            "repo verify project",
            "repo promote project",
            "repo remove project",
            "repo status project",
            "vm put {image} --name vm/v",
            "vm put {next} --base vm/v --name vm/v",
            "vm get vm/v {new}",
            "vm squash vm/v",
            "vm rm vm/v",
            "peers",
            "status",
            "status --counters",
            "verify",
            "top --once",
            "dashboard",
            "drain --timeout 30s",
            "drain --undo",
            "cluster token",
            "cluster token --expires 2h --uses 3",
            "cluster init",
            "cluster join 127.0.0.1:1 --token x",
            "cluster revoke nobody",
            "cluster export {new} --passphrase-file {secret}",
            "rm models/m:1",
            "rm models/m:1",
            "no-such-command",
            "get",
            "--set net.nothing=1 status",
        ];
        for words in all {
            match words {
                "replicate status" => self.wait_for_policies(),
                "top --once" => self.record_a_cause(),
                _ => {}
            }
            self.ask(words, true, &mut found);
        }
        // The findings depend on the host, and so does the presence of the keys of a failure.
        self.ask("doctor", false, &mut found);
        found.retain(|line| !["doctor → .error text", "doctor → .status number"].contains(&line.as_str()));
        // It is there once the node has looked.
        found.retain(|line| !line.contains("→ .policy.present "));
        found
    }

    /// Waits until the node has looked at its policies.
    fn wait_for_policies(&self) {
        wait_until("policies are looked at", || {
            let policies = &self.node().json(&["replicate", "status"])["policies"];
            policies.as_array().expect("a list").iter().all(|policy| policy["present"].is_u64())
        });
    }

    /// Leaves a transfer with a cause. The node samples once a second, so a short transfer may have none.
    fn record_a_cause(&self) {
        let missing = format!("blob:{}", "1".repeat(64));
        let destination = self.cluster.path("missing");
        let mut get = self.node().command(&["get", &missing, text(&destination), "--wait", "10m"]);
        let mut get = get.stderr(Stdio::null()).spawn().expect("velo starts");
        wait_until("a transfer has a cause", || {
            let top = self.node().json(&["top", "--once"]);
            top["transfers"].as_array().expect("a list").iter().any(|transfer| transfer["cause"].is_object())
        });
        get.kill().expect("a child");
        get.wait().expect("a child");
    }

    fn http(&self, method: &str, path: &str) -> (u16, String, Vec<u8>) {
        let url = format!("http://{}{path}", self.node().http().expect("velo-control runs"));
        http(method, &url, &[("Authorization", &format!("Bearer {}", self.node().token()))], b"")
    }

    /// The methods that these routes take. `{…}` in a route stands for anything.
    pub fn routes(&self, routes: impl IntoIterator<Item = String>) -> BTreeSet<String> {
        let methods = |route: String| {
            let parts = route.split('/').map(|part| if part.starts_with('{') { "1" } else { part });
            // No route takes this one, and each that is there then says which it takes.
            let (status, head, _) = self.http("PATCH", &parts.collect::<Vec<_>>().join("/"));
            let allowed = head.lines().find_map(|line| {
                let (name, value) = line.split_once(": ")?;
                name.eq_ignore_ascii_case("allow").then(|| value.to_owned())
            });
            let allowed = allowed.filter(|_| status == 405).unwrap_or_default();
            let methods: Vec<String> = allowed.split(',').map(|method| format!("{method} {route}")).collect();
            methods
        };
        routes.into_iter().flat_map(methods).collect()
    }

    /// The keys of what HTTP answers.
    pub fn views(&self) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        self.node().ok(&["put", text(&self.places[0]), "--name", "models/m:1"]);
        self.node().ok(&["repo", "add", text(&self.places[3]), "--name", "again"]);
        for path in [
            "/v1/status",
            "/v1/peers",
            "/v1/refs?history=true",
            "/v1/refs/models/m:1",
            "/v1/resolve?what=models/m:1",
            "/v1/tiers?what=models/m:1",
            "/v1/jobs",
            "/v1/clocks",
            "/v1/trees/models/m:1",
            "/v1/refs/none",
            "/none",
        ] {
            let (status, _, body) = self.http("GET", path);
            found.insert(format!("GET {path} → status {status}"));
            if let Ok(value) = serde_json::from_slice(&body) {
                shape(&format!("GET {path}"), "", &value, &mut found);
            }
        }
        found
    }

    /// Metrics with their types and labels.
    pub fn metrics(&self) -> BTreeSet<String> {
        let (_, _, body) = self.http("GET", "/metrics");
        let mut found = BTreeSet::new();
        let mut family = String::new();
        for line in String::from_utf8(body).expect("UTF-8").lines() {
            if let Some(of) = line.strip_prefix("# TYPE ") {
                found.insert(of.to_owned());
                family = of.split(' ').next().expect("a name").to_owned();
            } else if let Some((labels, _)) = line
                .split_once('{')
                .filter(|_| !line.starts_with('#'))
                .and_then(|(_, rest)| rest.rsplit_once('}'))
            {
                let names = labels.split("\",").filter_map(|label| label.split('=').next());
                found.extend(names.filter(|name| *name != "le").map(|name| format!("{family} label {name}")));
            }
        }
        found
    }
}

/// The executable that a node of this tree runs.
pub fn of_this_tree() -> &'static Path {
    static OWN: std::sync::OnceLock<PathBuf> = std::sync::OnceLock::new();
    OWN.get_or_init(velo_tests::velo_executable)
}
