//! Several nodes hold the cluster's authority, so that the cluster survives the loss of any of them.

use std::path::Path;
use std::time::{Duration, SystemTime};

use velo_tests::{Cluster, Node, Settings, full, skip, wait_until};

/// Library that fakes the clock of a process (the Debian package `faketime`).
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const DAY: Duration = Duration::from_hours(24);
/// Days per clock jump: more than the renewal time of a certificate, and less than its lifetime.
const STEP: u32 = 25;

fn token(node: &Node) -> String {
    node.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned()
}

fn join(path: &Path, settings: &Settings, at: &Node, token: &str) -> Node {
    let mut node = Node::new(path, settings);
    node.up(&["--join", &at.listen().expect("it listens").to_string(), "--token", token]);
    node
}

/// Returns whether the node's status lists a problem with this text.
fn warns(node: &Node, text: &str) -> bool {
    node.json(&["status"])["status"]["problems"].to_string().contains(text)
}

fn sees(node: &Node, state: &str, count: usize) -> bool {
    let peers = node.json(&["peers"]);
    peers["peers"]
        .as_array()
        .is_some_and(|peers| peers.iter().filter(|peer| peer["state"] == state).count() == count)
}

#[test]
fn the_cluster_survives_the_loss_of_its_founder() {
    let mut cluster = Cluster::start(3);
    let second = cluster.nodes[1].id();
    let refused = cluster.nodes[1].run(&["cluster", "authority", "add", &cluster.nodes[2].id()]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("run this on"));
    cluster.nodes[0].ok(&["cluster", "authority", "add", &second]);
    let holders = cluster.nodes[0].json(&["cluster", "authority", "ls"])["holders"].clone();
    assert_eq!(holders.as_array().map(Vec::len), Some(2), "{holders}");
    let unused = token(&cluster.nodes[0]);

    cluster.nodes[0].kill();
    let rest = &cluster.nodes[1..];
    wait_until("the status warns of the lost authority", || {
        warns(&rest[1], "does not answer: if it is gone for good")
    });
    let newcomer = join(&cluster.path("newcomer"), &Settings::default(), &rest[0], &token(&rest[0]));
    let elsewhere = Node::new(&cluster.path("elsewhere"), &Settings::default());
    let address = rest[0].listen().expect("it listens").to_string();
    let refused = elsewhere.run(&["cluster", "join", &address, "--token", &unused]);
    assert!(!refused.status.success(), "a token counts at the node that made it");
    rest[0].ok(&["cluster", "revoke", &newcomer.id()]);
    wait_until("the revocation spreads", || sees(&rest[1], "revoked", 1));

    // A node can give up the authority only while another holder is reachable.
    assert!(!rest[0].run(&["cluster", "authority", "rm"]).status.success());
    rest[0].ok(&["cluster", "authority", "add", &rest[1].id()]);
    wait_until("the third holds it", || {
        let holders = rest[0].json(&["cluster", "authority", "ls"])["holders"].clone();
        holders.as_array().map(Vec::len) == Some(3)
    });
    rest[0].ok(&["cluster", "authority", "rm"]);
    assert!(!rest[0].run(&["cluster", "token"]).status.success());
    token(&rest[1]);
}

/// The fake clock of the nodes, which jumps by whole days.
struct Clock(std::path::PathBuf);

impl Clock {
    fn set(&self, days: u32) {
        // The file is replaced atomically, because the nodes read it at any time.
        let new = self.0.with_extension("new");
        std::fs::write(&new, format!("+{days}d\n")).expect("written");
        std::fs::rename(new, &self.0).expect("renamed");
    }

    fn settings(&self) -> Settings {
        let environment = vec![
            ("LD_PRELOAD", FAKETIME.to_owned()),
            ("FAKETIME_TIMESTAMP_FILE", self.0.to_str().expect("UTF-8").to_owned()),
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        Settings { environment, ..Settings::default() }
    }
}

/// Returns whether the node's certificate is valid for more than nine days after `day`.
fn certified(node: &Node, day: u32) -> bool {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970") + DAY * day;
    let expires_ms = node.json(&["status"])["status"]["certificate_expires_ms"].as_u64();
    expires_ms.is_some_and(|expires_ms| Duration::from_millis(expires_ms) > now + DAY * 9)
}

#[test]
fn the_cluster_recovers_from_clocks_that_were_ahead() {
    if !Path::new(FAKETIME).exists() {
        return skip("clocks that are ahead: the package faketime is missing");
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let clock = Clock(scratch.path().join("clock"));
    clock.set(0);
    let mut cluster = Cluster::start_with(2, &clock.settings());
    let file = cluster.path("file");
    let put = |node: &Node, text: &str| {
        std::fs::write(&file, text).expect("written");
        node.json(&["put", file.to_str().expect("UTF-8"), "--name", "x"])["id"].clone()
    };
    let policies = |node: &Node| node.json(&["replicate", "status"])["policies"].as_array().map(Vec::len);

    clock.set(STEP);
    for node in &cluster.nodes {
        wait_until("its certificate is renewed", || certified(node, STEP));
    }
    let first = put(&cluster.nodes[0], "from the future");
    let first = first.as_str().expect("an id");
    cluster.nodes[0].ok(&["replicate", first, "--copies", "2"]);
    wait_until("both know the policy", || policies(&cluster.nodes[1]) == Some(1));

    // The restart ends the session, so both nodes need certificates that are valid now.
    cluster.nodes[1].stop();
    clock.set(0);
    cluster.nodes[1].up(&[]);
    for node in &cluster.nodes {
        wait_until("it has replaced the certificate that has not begun", || !certified(node, STEP));
    }
    let second = put(&cluster.nodes[0], "from the present");
    cluster.nodes[0].ok(&["replicate", "rm", first]);
    let other = &cluster.nodes[1];
    wait_until("the name arrives", || other.json(&["ref", "ls"])["refs"][0]["id"] == second);
    wait_until("the removal arrives", || policies(other) == Some(0));
    let copy = cluster.path("copy");
    other.ok(&["get", "x", copy.to_str().expect("UTF-8")]);
    assert_eq!(std::fs::read_to_string(copy).expect("a file"), "from the present");
}

#[test]
fn a_year_passes() {
    if !full() {
        return skip("a year of the cluster's clock only passes in the full run");
    }
    if !Path::new(FAKETIME).exists() {
        return skip("a year of the cluster's clock: the package faketime is missing");
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let clock = Clock(scratch.path().join("clock"));
    clock.set(0);
    let mut cluster = Cluster::start_with(4, &clock.settings());
    cluster.nodes[0].ok(&["cluster", "authority", "add", &cluster.nodes[1].id()]);
    let file = cluster.path("file");
    let dest = cluster.path("dest");
    let old = token(&cluster.nodes[0]);
    let mut away = [false; 4];
    let out = cluster.nodes[3].id();
    for day in (STEP..=15 * STEP).step_by(STEP as usize) {
        clock.set(day);
        match day {
            // Two nodes are away for 75 days, and one of them is revoked meanwhile.
            50 => [2, 3].iter().for_each(|&at| {
                cluster.nodes[at].stop();
                away[at] = true;
            }),
            75 => _ = cluster.nodes[1].ok(&["cluster", "revoke", &out]),
            125 => {
                cluster.nodes[2].up(&[]);
                away[2] = false;
                cluster.nodes[3].up(&[]);
                wait_until("the revoked node reports its state", || {
                    warns(&cluster.nodes[3], "this node is revoked")
                });
                assert!(sees(&cluster.nodes[1], "revoked", 1) && !certified(&cluster.nodes[3], day));
                cluster.nodes[3].stop();
            }
            // The node that created the cluster is away for longer than any certificate lasts.
            200 => {
                cluster.nodes[0].stop();
                away[0] = true;
            }
            325 => {
                cluster.nodes[0].up(&[]);
                away[0] = false;
            }
            _ => {}
        }
        let here: Vec<&Node> = (0..4).filter(|at| !away[*at]).map(|at| &cluster.nodes[at]).collect();
        for node in &here {
            wait_until("its certificate is renewed", || certified(node, day));
            wait_until("all see each other", || sees(node, "alive", here.len()));
        }
        // Transfers and names still work. Only its creator can update a name, so each day uses a new one.
        let name = format!("year:{day}");
        std::fs::write(&file, format!("day {day}")).expect("written");
        here[0].ok(&["put", file.to_str().expect("UTF-8"), "--name", &name]);
        let last = here[here.len() - 1];
        wait_until("it arrives", || {
            let _ = std::fs::remove_file(&dest);
            last.run(&["get", &name, dest.to_str().expect("UTF-8")]).status.success()
                && std::fs::read_to_string(&dest).is_ok_and(|text| text == format!("day {day}"))
        });
        println!("day {day}: {} nodes", here.len());
    }
    let changes = cluster.nodes[1].log().matches("the gossip key has changed").count();
    assert!(changes >= 7, "the gossip key changed {changes} times");
    let late = Node::new(&cluster.path("late"), &clock.settings());
    let address = cluster.nodes[0].listen().expect("it listens").to_string();
    let refused = late.run(&["cluster", "join", &address, "--token", &old]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && message.contains("expired"), "{message}");
    late.ok(&["cluster", "join", &address, "--token", &token(&cluster.nodes[0])]);
}
