//! Cache tiers: a real Redis that is killed, poisoned or given a wrong password, and hot pieces in memory.

use std::path::Path;

use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::services::{Service, redis, redis_at, redis_command};
use velo_tests::{Cluster, Settings, text, wait_until};

const PASSWORD: &str = "of the tests";

fn with_cache(redis: &Service, password: &str) -> Settings {
    // On a busy machine Redis may take longer than the 100 ms that are the default.
    let extra = format!("[cache]\nurl = \"redis://:{password}@{}\"\ndeadline_ms = 10000\n", redis.address);
    Settings { extra, ..Settings::default() }
}

#[test]
fn small_content_is_cached_and_cache_failures_are_tolerated() {
    let Some(mut redis) = redis(PASSWORD) else { return };
    let settings = with_cache(&redis, &PASSWORD.replace(' ', "%20"));
    let cluster = Cluster::start_with(3, &settings);
    let hits = |index: usize| cluster.nodes[index].metric("velo_tier_hits_total{tier=\"l2\"}");
    let put = |name: &str, seed| {
        let source = cluster.path(name);
        many_files(&source, seed, 50, 3000);
        let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
        (source, id)
    };
    let get = |index: usize, id: &str, name: &str, source: &Path| {
        let dest = cluster.path(name);
        cluster.nodes[index].ok(&["get", id, text(&dest)]);
        assert_same(source, &dest);
    };
    let digits = |id: &str| id.split(':').nth(1).expect("its digits").to_owned();

    // The first get fills the cache, and the second hits it.
    let (source, id) = put("one", 1);
    get(1, &id, "from a member", &source);
    assert!(cluster.nodes[1].metric("velo_tier_misses_total{tier=\"l2\"}") > 0);
    wait_until("the cache has the table and its pack", || {
        redis_command(&redis, PASSWORD, &["DBSIZE"]) == "2"
    });
    get(2, &id, "from the cache", &source);
    assert!(hits(2) >= 2, "the table and its pack");
    assert_eq!(cluster.nodes[2].json(&["where", &id])["tiers"][1]["state"], "has");

    // A poisoned entry is rejected, counted and deleted.
    let (source, id) = put("two", 2);
    redis_command(&redis, PASSWORD, &["SET", &format!("velo:1:{}", digits(&id)), "poison"]);
    get(1, &id, "not poisoned", &source);
    assert_eq!(cluster.nodes[1].metric("velo_control_cache_poisoned_total"), 1);

    // Without Redis, the content comes from members.
    let port = redis.address.port();
    redis.kill();
    let (source, id) = put("three", 3);
    get(1, &id, "without a cache", &source);
    assert_eq!(cluster.nodes[1].json(&["where", &id])["tiers"][1]["state"], "down");
    let again = redis_at(port, PASSWORD).stdout(std::process::Stdio::null()).spawn();
    let mut again = again.expect("it starts again");
    wait_until("it is used again", || cluster.nodes[1].json(&["where", &id])["tiers"][1]["state"] != "down");
    let _ = (again.kill(), again.wait());
}

#[test]
fn a_wrong_password_is_logged_and_the_cache_is_bypassed() {
    let Some(redis) = redis(PASSWORD) else { return };
    let cluster = Cluster::start_with(2, &with_cache(&redis, "wrong"));
    let source = cluster.path("source");
    many_files(&source, 1, 10, 3000);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
    let dest = cluster.path("dest");
    cluster.nodes[1].ok(&["get", &id, text(&dest)]);
    assert_same(&source, &dest);
    let log = cluster.nodes[1].log();
    assert!(log.contains("the cache is bypassed") && !log.contains("wrong@"), "{log}");
}

#[test]
fn the_outboard_of_a_large_file_comes_from_the_cache() {
    let Some(redis) = redis(PASSWORD) else { return };
    let cluster = Cluster::start_with(4, &with_cache(&redis, &PASSWORD.replace(' ', "%20")));
    let source = cluster.path("source");
    std::fs::create_dir(&source).expect("a directory");
    random_file(&source.join("large"), 1, (9 << 20) + 5);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
    let get = |index: usize| {
        let dest = cluster.path(&format!("dest-{index}"));
        // `--link` fetches into the store, which is the route that uses the cache.
        cluster.nodes[index].ok(&["get", "--link", &id, text(&dest)]);
        assert_same(&source, &dest);
    };
    let outboards = || redis_command(&redis, PASSWORD, &["KEYS", "*:outboard"]);
    get(1);
    wait_until("the cache has the table and an outboard", || !outboards().is_empty());
    get(2);
    assert!(cluster.nodes[2].metric("velo_tier_hits_total{tier=\"l2\"}") >= 2, "the table and the outboard");
    // An invalid outboard is deleted and fetched from a member.
    redis_command(&redis, PASSWORD, &["SET", &outboards(), "poison"]);
    get(3);
    assert_eq!(cluster.nodes[3].metric("velo_control_cache_poisoned_total"), 1);
}

#[test]
fn hot_pieces_are_served_from_memory() {
    let extra = "[store]\nhot_memory = \"64MiB\"\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    let source = cluster.path("source");
    random_file(&source, 1, (9 << 20) + 5);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
    for round in 0..3 {
        // With `--no-keep`, every round transfers the file again.
        let dest = cluster.path(&format!("dest-{round}"));
        cluster.nodes[1].ok(&["get", "--no-keep", &id, text(&dest)]);
        assert!(same_file(&source, &dest));
    }
    let count = |name: &str| cluster.nodes[0].metric(name);
    assert!(count("velo_hot_hits_total") >= 10, "all pieces, the third time");
    assert!(count("velo_hot_bytes") >= 9 << 20 && count("velo_hot_misses_total") >= 20);
}
