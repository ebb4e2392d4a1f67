//! Common failures must fire their alert in a real Prometheus, and appear in `velo status` and on the live
//! page.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicBool;

use velo_tests::content::random_file;
use velo_tests::services::redis;
use velo_tests::{Cluster, Node, Settings, full, has_program, skip, text, wait_until};

use crate::browser::Browser;
use crate::prometheus::Prometheus;
use crate::{StopWhenDropped, deploy, generate_traffic};

const PASSWORD: &str = "of-the-tests";

/// A small tmpfs for a node.
struct Disk(PathBuf);

impl Disk {
    /// Returns `None` without the right to mount.
    fn mount(at: PathBuf) -> Option<Self> {
        fs::create_dir_all(&at).expect("a directory");
        let options = ["-t", "tmpfs", "-o", "size=160m,mode=700", "none"];
        let mounted = Command::new("mount").args(options).arg(&at).output();
        mounted.is_ok_and(|output| output.status.success()).then_some(Self(at))
    }

    fn fill(&self) {
        // The write fails when the file system is full.
        let _ = fs::write(self.0.join("of somebody else"), vec![1; 160 << 20]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Its node may still run.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Waits until the alert fires, and the node's status and page show `sentence`.
fn assert_reported(prometheus: &Prometheus, alert: &str, node: &Node, sentence: &str) {
    wait_until(&format!("{alert} fires"), || prometheus.fires(alert));
    wait_until(&format!("`velo status` says: {sentence}"), || node.ok(&["status"]).contains(sentence));
    let browser = Browser::open(node.json(&["dashboard"])["url"].as_str().expect("an address"));
    // The page renders backticks as markup.
    let displayed = sentence.replace('`', "");
    wait_until(&format!("the page says: {displayed}"), || browser.text("#problems").contains(&displayed));
}

#[test]
fn each_failure_fires_its_alert_and_is_explained() {
    if !full() {
        return skip("alerts of a real cluster in which things fail: `tests/run --full` has it");
    }
    let programs = ["prometheus", "chromium", "chromedriver"];
    if let Some(missing) = programs.iter().find(|program| !has_program(program)) {
        return skip(&format!("alerts of a real cluster: {missing} is missing"));
    }
    let Some(mut redis) = redis(PASSWORD) else { return };
    let cache = format!("[cache]\nurl = \"redis://:{PASSWORD}@{}\"\n", redis.address);
    let settings = |more: &str| Settings { extra: format!("{cache}{more}"), ..Settings::default() };
    // The fourth node is a much slower source than the first two.
    let mut cluster = Cluster::start_with(2, &settings(""));
    cluster.join(&settings("[net.limits]\ndownload = \"800Mbit/s\"\n"));
    cluster.join(&settings("[net.limits]\nupload = \"40Mbit/s\"\n"));
    let disk = Disk::mount(cluster.path("node4/data"));
    if disk.is_none() {
        skip("the alert of a full disk: a small tmpfs cannot be mounted here (root is needed)");
    }
    cluster.join(&settings(""));
    cluster.wait_for_members();
    let prometheus = Prometheus::start(&cluster, &deploy());
    let source = cluster.path("source");
    random_file(&source, 3, 96 << 20);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
    for at in [1, 3] {
        cluster.nodes[at].ok(&["get", &id, text(&cluster.path(&format!("copy-{at}")))]);
    }
    let silent =
        ["VeloSourceSlow", "VeloCacheDown", "VeloStoreFull", "VeloCertificateRefused", "VeloMemberDown"];
    assert!(!silent.iter().any(|alert| prometheus.fires(alert)), "all is well");

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = &cluster.nodes[2];
        let dest = cluster.path("again");
        let id = &id;
        let stop = &stop;
        scope.spawn(move || generate_traffic(reader, id, &dest, stop));
        let stopped = StopWhenDropped(stop);
        assert_reported(&prometheus, "VeloSourceSlow", reader, "is much slower than its peers");
        drop(stopped);
    });

    redis.kill();
    assert_reported(
        &prometheus,
        "VeloCacheDown",
        &cluster.nodes[1],
        "the cache (`cache.url`) is unavailable",
    );

    if let Some(disk) = &disk {
        disk.fill();
        let refused = cluster.nodes[4].run(&["get", "--keep-copy", &id, text(&cluster.path("no room"))]);
        assert!(!refused.status.success(), "there is no room for it");
        assert_reported(&prometheus, "VeloStoreFull", &cluster.nodes[4], "the store has no room");
    }

    // One node gets a certificate of another cluster.
    let foreign_node = Node::new(&cluster.path("stranger"), &Settings::default());
    foreign_node.ok(&["cluster", "init"]);
    cluster.nodes[3].stop();
    for file in ["node.crt", "node.key"] {
        let [own, other] =
            [&cluster.nodes[3], &foreign_node].map(|node| node.dir.join("data/identity").join(file));
        fs::copy(other, own).expect("its identity");
    }
    let broken = cluster.nodes[3].command(&["up"]).spawn();
    let mut broken = broken.expect("velo up starts");
    assert_reported(
        &prometheus,
        "VeloCertificateRefused",
        &cluster.nodes[0],
        "nodes were rejected because of their certificate",
    );
    rustix::process::kill_process(rustix::process::Pid::from_child(&broken), rustix::process::Signal::TERM)
        .expect("it runs");
    broken.wait().expect("it ends");

    cluster.nodes[1].kill();
    assert_reported(&prometheus, "VeloMemberDown", &cluster.nodes[0], "not answer");
    wait_until("VeloNodeUnreachable fires", || prometheus.fires("VeloNodeUnreachable"));
}
