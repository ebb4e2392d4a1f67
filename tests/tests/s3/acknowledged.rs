//! With acknowledgement after two copies, the loss of a writer and its disk loses no acknowledged write.
//!
//! In each trial a new node joins, writes through S3 and `velo put`, and is killed at a random time. `VELO_FULL=1` runs 100 trials.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, getpgid, kill_process_group};
use velo_tests::{Cluster, Node, Settings, TIMEOUT, bucket, full, text, wait_until};

/// For each key, its last acknowledged value, followed by those of failed writes. `None` is a deletion.
type Allowed = BTreeMap<String, Vec<Option<Vec<u8>>>>;

fn random_content(random: &mut SmallRng) -> Vec<u8> {
    let mut bytes = vec![0; [0, 100, 100_000, 300_000, 2_000_000][random.random_range(0..5)]];
    blake3::Hasher::new_keyed(&random.random()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Writes random values until the node is killed, and counts the successes. A write may also fail before that, because the
/// writer of the last trial is still one of the targets.
fn write_until_killed(
    seed: u64,
    keys: [String; 4],
    (successes, is_killed): (&AtomicUsize, &AtomicBool),
    write: impl Fn(&str, Option<&[u8]>) -> bool,
) -> Allowed {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut allowed = Allowed::new();
    let started = Instant::now();
    while !is_killed.load(Relaxed) && started.elapsed() < 2 * TIMEOUT {
        let key = &keys[random.random_range(0..keys.len())];
        let value = (!key.contains(':') || random.random_bool(0.85)).then(|| random_content(&mut random));
        if catch_unwind(AssertUnwindSafe(|| write(key, value.as_deref()))).unwrap_or(false) {
            successes.fetch_add(1, Relaxed);
            allowed.insert(key.clone(), vec![value]);
        } else {
            allowed.entry(key.clone()).or_insert_with(|| vec![None]).push(value);
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    allowed
}

/// Returns the allowed values of the objects, and those of the names.
fn write_and_kill(writer: &Node, seed: u64) -> [Allowed; 2] {
    let [uploads, puts] = &[0, 0].map(AtomicUsize::new);
    let is_killed = &AtomicBool::new(false);
    let upload = |key: &str, value: Option<&[u8]>| {
        let method = if value.is_some() { "PUT" } else { "DELETE" };
        matches!(bucket::request(writer, method, key, value.unwrap_or_default()).0, 200 | 204)
    };
    let put = |name: &str, value: Option<&[u8]>| {
        let file = writer.dir.join("file");
        std::fs::write(&file, value.unwrap_or_default()).expect("written");
        writer.run(&["put", text(&file), "--name", name]).status.success()
    };
    let keys = |prefix: &str| [0, 1, 2, 3].map(|key| format!("{prefix}{key}"));
    let processes = getpgid(Pid::from_raw(writer.velod_pid())).expect("velod runs");
    std::thread::scope(|scope| {
        let uploaders = [1, 2].map(|rank| {
            let keys = keys(&format!("safe/{seed}:run/{rank}-"));
            scope.spawn(move || write_until_killed(seed * 3 + rank, keys, (uploads, is_killed), upload))
        });
        let putter = scope
            .spawn(|| write_until_killed(seed * 3, keys(&format!("safe/{seed}/")), (puts, is_killed), put));
        let mut random = SmallRng::seed_from_u64(seed);
        let counts = [random.random_range(8..40), random.random_range(2..6)];
        wait_until("enough writes have succeeded", || {
            uploads.load(Relaxed) >= counts[0] && puts.load(Relaxed) >= counts[1]
        });
        // A read by name publishes the objects on their writer.
        if random.random_bool(0.5) {
            writer.run(&["ref", "log", &format!("safe/{seed}:run")]);
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..500)));
        kill_process_group(processes, Signal::KILL).expect("they run");
        is_killed.store(true, Relaxed);
        let objects = uploaders.into_iter().flat_map(|uploader| uploader.join().expect("no panic")).collect();
        [objects, putter.join().expect("no panic")]
    })
}

/// Runs one trial, and returns the number of acknowledged values that it has checked.
fn trial(cluster: &mut Cluster, settings: &Settings, seed: u64) -> usize {
    let writer = Node::new(&cluster.path(&format!("writer{seed}")), settings);
    cluster.join_as(writer);
    cluster.wait_for_members();
    let mut writer = cluster.nodes.pop().expect("the writer");
    wait_until("the writer has the policy", || {
        writer.json(&["replicate", "status"])["followed"][0].is_object()
    });
    let [objects, names] = write_and_kill(&writer, seed);
    writer.kill();
    std::fs::remove_dir_all(&writer.dir).expect("removed");

    let reader = &cluster.nodes[seed as usize % 3];
    let copy = cluster.path(&format!("copy{seed}"));
    for (key, allowed) in &objects {
        let mut response = (0, String::new(), Vec::new());
        wait_until(&format!("{key} can be read"), || {
            response = bucket::request(reader, "GET", key, &[]);
            matches!(response.0, 200 | 404)
        });
        assert!(allowed.contains(&(response.0 == 200).then_some(response.2)), "{key} has a wrong value");
    }
    if objects.values().any(|allowed| allowed.iter().all(Option::is_some)) {
        wait_until("the directory can be read", || {
            reader.run(&["get", &format!("safe/{seed}:run"), text(&copy)]).status.success()
        });
        for (key, allowed) in &objects {
            let value = std::fs::read(copy.join(key.rsplit('/').next().expect("a file name"))).ok();
            assert!(allowed.contains(&value), "{key} has a wrong value in its directory");
        }
    }
    for (name, allowed) in &names {
        let output = reader.run(&["get", name, "-"]);
        assert!(
            matches!(output.status.code(), Some(0 | 3)),
            "{name}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(
            allowed.contains(&output.status.success().then_some(output.stdout)),
            "{name} has a wrong value"
        );
    }
    objects.values().chain(names.values()).filter(|allowed| allowed[0].is_some()).count()
}

#[test]
fn acknowledged_writes_survive_the_loss_of_their_writer() {
    let (clusters, trials) = if full() { (5, 20) } else { (1, 2) };
    let run = |first_seed: u64| {
        let mut settings = bucket::settings();
        settings.extra += "[replication]\nrepair_after_s = 1\n";
        let mut cluster = Cluster::start_with(3, &settings);
        cluster.nodes[0].ok(&["replicate", "safe/", "--copies", "3", "--ack", "2"]);
        (first_seed..first_seed + trials).map(|seed| trial(&mut cluster, &settings, seed)).sum::<usize>()
    };
    let checked: usize = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..clusters).map(|index| scope.spawn(move || run(index * trials))));
        threads.into_iter().map(|thread| thread.join().expect("no trial has failed")).sum()
    });
    println!("{} trials have checked {checked} acknowledged values", clusters * trials);
    assert!(checked > 0);
}
