//! Several writers push to all nodes of three zones under random faults. No acknowledged push may leave its branch.
//!
//! Each commit is made on the tip that a node serves, so no later push brings a lost one back. `VELO_SEED` repeats the
//! faults, and `VELO_PUSHES` sets the number of pushes for each cluster.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, RwLock};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use velo_tests::namespaces::Hub;
use velo_tests::repository::{Author, assert_same_repository, git, refs, try_git};
use velo_tests::{Cluster, Settings, full, skip, text, wait_at_most};

use crate::history::overwrite;
use crate::primaries::{begin, copy, stderr};

const WRITERS: u64 = 3;
const TIMEOUT: Duration = Duration::from_secs(150);
/// The duration of a fault that may stop all pushes.
const OUTAGE: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    LostZone,
    RestoredRepository,
    Partition,
    Kill,
    StoppedZones,
    RestoredNode,
    Promotion,
}

struct Push {
    branch: String,
    commit: String,
    started: Instant,
}

/// The state that the writers share.
struct Traffic {
    /// A writer locks its copy, so that no snapshot replaces it during a push.
    copies: Vec<RwLock<PathBuf>>,
    acknowledged: Mutex<Vec<Push>>,
    last_refusal: Mutex<String>,
    is_over: AtomicBool,
}

impl Traffic {
    fn write(&self, dir: &Path, writer: u64, mut random: SmallRng) {
        Author::new(dir, writer);
        git(dir, &["config", "gc.auto", "0"]);
        git(dir, &["config", "maintenance.auto", "false"]);
        let mut node = 0;
        while !self.is_over.load(Relaxed) {
            let branch =
                if random.random_ratio(1, 4) { "main".to_owned() } else { format!("writer{writer}") };
            let copy = self.copies[node].read().expect("no panic");
            let started = Instant::now();
            let mut output = try_git(dir, &["fetch", "--quiet", text(&copy), &branch]);
            if output.status.success() {
                let commit = git(
                    dir,
                    &[
                        "commit-tree",
                        "-m",
                        &random.random::<u64>().to_string(),
                        "-p",
                        "FETCH_HEAD",
                        "FETCH_HEAD^{tree}",
                    ],
                );
                output = try_git(dir, &["push", "--quiet", text(&copy), &format!("{commit}:{branch}")]);
                self.acknowledged.lock().expect("no panic").extend(output.status.success().then_some(Push {
                    branch,
                    commit,
                    started,
                }));
            }
            drop(copy);
            if !output.status.success() {
                *self.last_refusal.lock().expect("no panic") = stderr(&output);
                sleep(Duration::from_millis(400));
            }
            if !output.status.success() || random.random_ratio(1, 4) {
                node = random.random_range(0..self.copies.len());
            }
        }
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().expect("no panic").len()
    }

    /// Returns whether so many new pushes are acknowledged in time.
    fn wait(&self, count: usize, timeout: Duration) -> bool {
        let start = Instant::now();
        let is_done = || {
            self.acknowledged.lock().expect("no panic").iter().filter(|push| push.started > start).count()
                >= count
        };
        while !is_done() && start.elapsed() < timeout {
            sleep(Duration::from_millis(50));
        }
        is_done()
    }

    fn expect(&self, count: usize) {
        assert!(self.wait(count, TIMEOUT), "pushes fail: {}", self.last_refusal.lock().expect("no panic"));
    }

    /// Returns the number of the first pushes that are not on their branches in a copy.
    fn missing(&self, copy: &Path, first: usize) -> usize {
        let branches = (0..WRITERS).map(|writer| format!("writer{writer}")).chain(["main".to_owned()]);
        let missing = |branch: String| {
            let listed = String::from_utf8_lossy(&try_git(copy, &["rev-list", &branch]).stdout).into_owned();
            let commits: HashSet<&str> = listed.lines().collect();
            self.acknowledged.lock().expect("no panic")[..first]
                .iter()
                .filter(|push| push.branch == branch && !commits.contains(&*push.commit))
                .count()
        };
        branches.map(missing).sum()
    }
}

struct World<'a> {
    cluster: &'a mut Cluster,
    hub: &'a Hub,
    zones: &'a [u8],
    traffic: &'a Traffic,
    random: SmallRng,
    pushes_per_step: usize,
}

impl Drop for World<'_> {
    fn drop(&mut self) {
        self.traffic.is_over.store(true, Relaxed);
    }
}

impl World<'_> {
    fn primary(&self) -> usize {
        let listed = self.cluster.nodes[0].json(&["repo", "ls"]);
        self.cluster
            .nodes
            .iter()
            .position(|node| listed["repositories"][0]["primary"] == node.id())
            .expect("a member")
    }

    fn route(&self, action: &str, sides: [&[usize]; 2]) {
        for (from, to) in sides[0]
            .iter()
            .flat_map(|one| sides[1].iter().flat_map(move |other| [(one, other), (other, one)]))
        {
            self.hub.ends[*from]
                .ip(&["route", action, "blackhole", &self.hub.ends[*to].v4.to_string()])
                .expect("a route");
        }
    }

    /// Kills a node, and starts it again after replacing some of its files.
    fn restart(&mut self, node: usize, replace: impl FnOnce()) {
        self.cluster.nodes[node].kill();
        let no_writers = self.traffic.copies[node].write().expect("no panic");
        replace();
        drop(no_writers);
        self.cluster.nodes[node].up(&[]);
    }

    fn inflict(&mut self, fault: Fault) {
        let Self { traffic, zones, hub, pushes_per_step, .. } = *self;
        let primary = self.primary();
        let any = self.random.random_range(0..zones.len());
        let node = if fault == Fault::LostZone || self.random.random_ratio(3, 5) { primary } else { any };
        let (zone, others): (Vec<usize>, Vec<usize>) =
            (0..zones.len()).partition(|other| zones[*other] == zones[node]);
        println!("after {} pushes: {fault:?} at node {node}; the primary is node {primary}", traffic.count());
        match fault {
            Fault::LostZone => {
                let start = Instant::now();
                zone.iter().for_each(|node| hub.set_disconnected(*node, true).expect("a link"));
                zone.iter().for_each(|node| self.cluster.nodes[*node].kill());
                // A larger zone has a majority of the voters.
                if zone.len() < others.len() {
                    traffic.expect(1);
                    println!(
                        "the next push succeeded {:.1?} after the loss of the primary's zone",
                        start.elapsed()
                    );
                }
                traffic.wait(pushes_per_step, OUTAGE);
                zone.iter().for_each(|node| hub.set_disconnected(*node, false).expect("a link"));
            }
            Fault::Partition => {
                self.route("add", [&zone, &others]);
                traffic.wait(if full() { usize::MAX } else { pushes_per_step }, OUTAGE);
                self.route("delete", [&zone, &others]);
            }
            Fault::Kill => {
                let pause = Duration::from_secs(self.random.random_range(0..10));
                self.restart(node, || sleep(pause));
            }
            // One zone is alone, and is lost before the others return.
            Fault::StoppedZones => {
                others.iter().for_each(|node| self.cluster.nodes[*node].stop());
                traffic.wait(pushes_per_step, OUTAGE / 5);
                zone.iter().for_each(|node| self.cluster.nodes[*node].kill());
                others.iter().for_each(|node| self.cluster.nodes[*node].up(&[]));
                traffic.wait(pushes_per_step, OUTAGE / 2);
            }
            Fault::RestoredRepository | Fault::RestoredNode => {
                let repository = copy(&self.cluster.nodes[node]).canonicalize().expect("a copy");
                let data = self.cluster.nodes[node].dir.join("data");
                let dirs = Vec::from_iter(
                    (fault == Fault::RestoredNode).then_some(data).into_iter().chain([repository]),
                );
                let snapshots = ["first", "second"].map(|name| self.cluster.path(name));
                self.restart(node, || {
                    dirs.iter().zip(&snapshots).for_each(|(dir, snapshot)| overwrite(dir, snapshot))
                });
                traffic.expect(pushes_per_step);
                self.restart(node, || {
                    dirs.iter().zip(&snapshots).for_each(|(dir, snapshot)| overwrite(snapshot, dir))
                });
            }
            Fault::Promotion => {
                print!("{}", stderr(&self.cluster.nodes[any].run(&["repo", "promote", "project"])))
            }
        }
        self.cluster.nodes.iter_mut().filter(|node| !node.is_up()).for_each(|node| node.up(&[]));
        self.cluster.wait_for_members();
        traffic.expect(pushes_per_step);
        let count = traffic.count();
        for node in &self.cluster.nodes {
            let start = Instant::now();
            while let missing @ 1.. = traffic.missing(&copy(node), count) {
                let status = node.ok(&["repo", "status", "project"]);
                // A copy that has later pushes is not merely behind.
                let is_lost = traffic.count() > count + 100
                    && traffic.missing(&copy(node), traffic.count() - 50) == missing;
                assert!(
                    !is_lost && start.elapsed() < TIMEOUT,
                    "{} lacks {missing} acknowledged pushes:\n{status}",
                    node.dir.display()
                );
                sleep(Duration::from_secs(1));
            }
        }
    }
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Each letter is the zone of one node.
fn run(zones: &str) {
    let hub = match Hub::new(zones.len() as u8) {
        Ok(hub) => hub,
        Err(error) => {
            return skip(&format!("pushes with a quorum: network namespaces cannot be made here: {error}"));
        }
    };
    let seed = number("VELO_SEED").unwrap_or_else(|| if full() { rand::random() } else { 1 });
    println!("zones {zones}, VELO_SEED={seed}");
    let mut cluster = Cluster::within_zones(&hub.ends, |node| Settings {
        extra: format!(
            "[node]\nzone = \"{}\"\n[repositories]\nfailover_after_s = 1\nforward_pushes = true\n",
            &zones[node..=node]
        ),
        ..Settings::default()
    });
    let (origin, author) = begin(&cluster, &["--ack", "quorum"]);
    for writer in 0..WRITERS {
        git(author.dir(), &["push", "--quiet", text(&origin), &format!("main:refs/heads/writer{writer}")]);
    }
    let copies = Vec::from_iter(cluster.nodes.iter().map(copy));
    // A repack in the background would change a snapshot while it is taken.
    copies.iter().for_each(|copy| _ = git(copy, &["config", "receive.autogc", "false"]));
    let traffic = &Traffic {
        copies: copies.iter().cloned().map(RwLock::new).collect(),
        acknowledged: Mutex::default(),
        last_refusal: Mutex::default(),
        is_over: AtomicBool::new(false),
    };
    let mut random = SmallRng::seed_from_u64(seed);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let dir = cluster.path(&format!("writer{writer}.git"));
            let random = SmallRng::seed_from_u64(random.random());
            scope.spawn(move || traffic.write(&dir, writer, random));
        }
        let mut world = World {
            cluster: &mut cluster,
            hub: &hub,
            zones: zones.as_bytes(),
            traffic,
            random,
            pushes_per_step: if full() { 20 } else { 4 },
        };
        let mut faults = vec![Fault::RestoredRepository, Fault::LostZone, Fault::Partition];
        if full() {
            faults.extend([Fault::Kill, Fault::StoppedZones, Fault::RestoredNode, Fault::Promotion]);
        }
        let pushes = number("VELO_PUSHES").unwrap_or(if full() { 667 } else { 0 }) as usize;
        for step in (0..).take_while(|step| *step < 3 || traffic.count() < pushes) {
            if step % faults.len() == 0 {
                faults.shuffle(&mut world.random);
            }
            world.inflict(faults[step % faults.len()]);
        }
    });
    wait_at_most(TIMEOUT, "the replicas converge", || copies.iter().all(|copy| refs(copy) == refs(&origin)));
    for copy in &copies {
        assert_eq!(traffic.missing(copy, traffic.count()), 0);
        assert_same_repository(&origin, copy);
    }
    println!("zones {zones}: all {} acknowledged pushes are on their branches", traffic.count());
}

#[test]
fn no_push_is_lost_with_one_node_in_each_zone() {
    run("abc");
}

#[test]
#[ignore = "tests/full pushes"]
fn no_push_is_lost_with_two_nodes_in_each_zone() {
    run("aabbcc");
}

#[test]
#[ignore = "tests/full pushes"]
fn no_push_is_lost_if_one_zone_has_most_nodes() {
    run("abccc");
}
