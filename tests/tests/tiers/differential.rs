//! A mirror is never worse than its upstream. Real clients get an item directly and through a node, for each state of
//! the store and of upstream, and for each kind of caller. The clients verify the digests of what they get.
//!
//! The short run has Git and uv, and only private items. The full run adds npm, skopeo and public items.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use velo_tests::forge::Forge;
use velo_tests::gate::{Backend, Condition, Gate};
use velo_tests::registry::{random_layer, skopeo};
use velo_tests::repository::git;
use velo_tests::services::tool;
use velo_tests::{Cluster, Node, Settings, full, has_program, skip, text, wait_until};

const CONDITIONS: [Condition; 5] =
    [Condition::Healthy, Condition::Slow, Condition::Limiting, Condition::HalfDown, Condition::Down];
const CALLERS: [&str; 3] = ["anonymous", "admitted", "revoked"];
const CLIENTS: [&str; 4] = ["git", "uv", "npm", "skopeo"];
const FULL_STORE_BYTES: usize = 32 << 20;

/// Returns the name of an item that nobody else requests.
fn cold_item(kind: &str, condition: Condition, caller: &str) -> String {
    format!("{kind}{condition:?}{caller}").to_lowercase()
}

/// The upstream servers. Each has its own passwords, which are the name of its client.
struct Upstreams {
    scratch: tempfile::TempDir,
    uv: PathBuf,
    gates: [Arc<Gate>; 4],
    /// The default registry of npm, which needs no login.
    open: Arc<Gate>,
}

impl Upstreams {
    fn start(uv: PathBuf, items: &[String]) -> Self {
        let scratch = tempfile::tempdir().expect("a directory");
        let root = scratch.path();
        let start = |backend| Gate::start(Ipv4Addr::LOCALHOST, backend);
        let gates = CLIENTS.map(|client| match client {
            "git" => start(Backend::Server(Forge::start(&root.join("git")).url.clone())),
            _ => start(Backend::Files(root.join(client))),
        });
        for (gate, client) in gates.iter().zip(CLIENTS) {
            gate.state.lock().admitted =
                ["admitted", "revoked", "mirror"].map(|user| format!("{user}:{client}")).into();
        }
        let open = start(Backend::Files(root.join("open")));
        let mut publish = Command::new(uv.with_file_name("python"));
        publish.args(["-c", include_str!("items.py"), text(root), &gates[2].url, &open.url]).args(items);
        assert!(publish.status().expect("Python starts").success());
        git(root, &["init", "--quiet", "work"]);
        fs::write(root.join("work/data"), random_layer("data", 300_000)).expect("written");
        git(&root.join("work"), &["add", "data"]);
        git(&root.join("work"), &["commit", "--quiet", "--message", "first"]);
        for item in items {
            git(
                root,
                &["clone", "--quiet", "--bare", "--template=", "work", &format!("git/team/{item}.git")],
            );
        }
        Self { scratch, uv, gates, open }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Gate>> {
        self.gates.iter().chain([&self.open])
    }

    fn sent_bytes(&self) -> u64 {
        self.all().map(|gate| gate.state.lock().sent_bytes).sum()
    }

    fn start_node(&self, store: &str) -> Cluster {
        let [forge, index, company, registry] = self.gates.each_ref().map(|gate| &gate.url);
        let extra = format!(
            "{store}[repositories]\nlisten = '127.0.0.1:0'\n[oci]\nlisten = '127.0.0.1:0'\nregistries = ['{registry}']\n\
             [packages]\nlisten = '127.0.0.1:0'\nrevalidate_s = 0\npypi = ['{index}/simple']\n\
             npm = ['{}', 'company={company}']\n",
            self.open.url
        );
        let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
        let url = forge.replace("://", "://mirror:git@") + "/team";
        cluster.nodes[0].ok(&["repo", "add", &url, "--follow", "--on-demand", "--interval", "0s"]);
        cluster
    }

    fn command(
        &self,
        client: &str,
        node: Option<&Node>,
        login: Option<&str>,
        item: &str,
        home: &Path,
    ) -> Command {
        let [forge, index, company, registry] =
            self.gates.each_ref().map(|gate| gate.url.replace("http://", ""));
        let user = login.map(|login| format!("{login}@")).unwrap_or_default();
        let packages = node.map(|node| node.packages().expect("a port"));
        let line = match client {
            "git" => {
                let host = node.map_or(forge, |node| node.git().expect("a port").to_string());
                format!("git clone --quiet http://{user}{host}/team/{item}.git")
            }
            "uv" => {
                let host = packages.map_or(index, |port| format!("{port}/pypi"));
                format!("pip install --no-cache --target site --index-url http://{user}{host}/simple {item}")
            }
            "npm" => {
                let open = packages.map_or(self.open.url.clone(), |port| format!("http://{port}/npm"));
                let company = packages.map_or(company, |port| format!("{port}/company"));
                let mut settings =
                    format!("registry={open}/\n@team:registry=http://{company}/\nfetch-retries=0\n");
                settings.extend(packages.map(|_| "replace-registry-host=127.0.0.1\n"));
                settings.extend(
                    login.map(|login| format!("//{company}/:_auth={}", BASE64_STANDARD.encode(login))),
                );
                fs::write(home.join(".npmrc"), settings).expect("written");
                let scope = if item.contains("private") { "team" } else { "open" };
                format!(
                    "npm install --prefix . --no-audit --no-update-notifier --globalconfig none @{scope}/{item}"
                )
            }
            _ => {
                let mirrored =
                    |node: &Node| format!("{}/{}", node.oci().expect("a port"), registry.replace(':', "__"));
                let mut command =
                    skopeo(home, &format!("{}/{item}:v1", node.map_or(registry.clone(), mirrored)));
                command.args(login.map(|login| format!("--src-creds={login}")));
                return command;
            }
        };
        let mut command = Command::new(if client == "uv" { &self.uv } else { Path::new("env") });
        command.args(line.split(' ')).env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("UV_PYTHON", self.uv.with_file_name("python"));
        command.env("HOME", home).envs([("GIT_TERMINAL_PROMPT", "0"), ("UV_HTTP_RETRIES", "0")]);
        command
    }

    /// Runs a client without any cache of its own. Returns its errors if it fails, and its duration.
    fn get(&self, client: &str, node: Option<&Node>, caller: &str, item: &str) -> (Option<String>, Duration) {
        let home = tempfile::tempdir_in(self.scratch.path()).expect("a directory");
        let login = (caller != "anonymous").then(|| format!("{caller}:{client}"));
        let mut command = self.command(client, node, login.as_deref(), item, home.path());
        let started = Instant::now();
        let output =
            command.current_dir(home.path()).stdin(Stdio::null()).output().expect("the client starts");
        (
            (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned()),
            started.elapsed(),
        )
    }

    /// Gives a node the warm items. Then upstream revokes a caller, whom the node sees refused once.
    fn warm(&self, node: &Node, clients: &[&str], kinds: &[&str]) {
        for (client, kind) in clients.iter().flat_map(|client| kinds.iter().map(move |kind| (client, kind))) {
            node.ok(&["repo", "fetch", &format!("team/{kind}")]);
            for caller in CALLERS.into_iter().skip(usize::from(*kind == "private")) {
                assert_eq!(self.get(client, Some(node), caller, kind).0, None, "{client} {kind} {caller}");
            }
        }
        self.all().for_each(|gate| gate.state.lock().admitted.retain(|login| !login.starts_with("revoked")));
        for client in clients {
            assert!(self.get(client, Some(node), "revoked", "private").0.is_some(), "{client}");
        }
    }
}

#[test]
fn whatever_works_directly_works_through_a_mirror_and_nothing_more() {
    let (clients, kinds) =
        if full() { (&CLIENTS[..], &["private", "public"][..]) } else { (&CLIENTS[..2], &["private"][..]) };
    if full() && !(has_program("npm") && has_program("skopeo")) {
        return skip("the comparison of mirrors with upstream needs npm and skopeo");
    }
    let Some(uv) = tool("uv", "uv") else { return };
    let cases = || kinds.iter().flat_map(|kind| CALLERS.map(|caller| (*kind, caller)));
    let cold = CONDITIONS
        .iter()
        .flat_map(|condition| cases().map(|(kind, caller)| cold_item(kind, *condition, caller)));
    let items: Vec<_> = cold.chain(kinds.iter().map(|kind| kind.to_string())).collect();
    let upstreams = Upstreams::start(uv, &items);
    let clusters =
        ["", &format!("[store]\ncapacity = '{FULL_STORE_BYTES}'\n")].map(|store| upstreams.start_node(store));
    let [node, full_node] = clusters.each_ref().map(|cluster| &cluster.nodes[0]);
    let ballast = clusters[1].path("ballast");
    fs::write(&ballast, random_layer("ballast", FULL_STORE_BYTES - 200_000)).expect("written");
    full_node.ok(&["put", text(&ballast)]);
    upstreams.warm(node, clients, kinds);

    let mut longest_delay = (Duration::ZERO, String::new());
    for condition in CONDITIONS {
        upstreams.all().for_each(|gate| gate.state.lock().condition = condition);
        for (client, (kind, caller)) in
            clients.iter().flat_map(|client| cases().map(move |case| (client, case)))
        {
            let cold = cold_item(kind, condition, caller);
            let is_entitled = kind == "public" || caller == "admitted";
            let before = upstreams.sent_bytes();
            let (direct, direct_time) = upstreams.get(client, None, caller, kind);
            let direct_bytes = upstreams.sent_bytes() - before;
            let is_up = matches!(condition, Condition::Healthy | Condition::Slow);
            assert_eq!(
                direct.is_none(),
                is_entitled && is_up,
                "{client} {kind} {caller} {condition:?}: {direct:?}"
            );
            for (store, node, item) in
                [("warm", node, kind), ("cold", node, &cold), ("full", full_node, &cold)]
            {
                let before = upstreams.sent_bytes();
                let (mirrored, time) = upstreams.get(client, Some(node), caller, item);
                let case = format!("{client}, {store} store, {condition:?}, {caller} caller, {kind} item");
                // Git's mirror takes a rate limit on a login for a refusal.
                let is_kept = store == "warm"
                    && (condition != Condition::Limiting || *client != "git" || kind == "public");
                assert_eq!(mirrored.is_none(), is_entitled && (is_up || is_kept), "{case}: {mirrored:?}");
                if direct.is_none() {
                    assert!(store != "warm" || upstreams.sent_bytes() - before <= direct_bytes, "{case}");
                    longest_delay = longest_delay.max((time.saturating_sub(direct_time), case));
                }
            }
        }
    }
    println!("the longest delay was {longest_delay:?}");
    assert!(full_node.metric("velo_control_mirror_passed_requests_total") > 0, "the store is not full");
    wait_until("cold repositories have become mirrors", || {
        node.ok(&["repo", "ls"]).contains("privatehealthyadmitted")
    });
    for (gate, client) in upstreams.all().zip(CLIENTS.into_iter().chain(["nobody"])) {
        let logins = &gate.state.lock().logins;
        assert!(logins.iter().all(|login| login.ends_with(&format!(":{client}"))), "{client}: {logins:?}");
    }
}
