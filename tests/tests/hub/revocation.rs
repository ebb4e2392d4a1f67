//! Callers who have lost their access gain nothing from an outage, a rate limit or the eviction of records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use velo_tests::Cluster;

use super::upstream::Hub;
use super::{cluster, get, go_offline, restart, sample};

fn config(repo: &str, commit: u64) -> String {
    format!("org/{repo}/resolve/{commit:040x}/sub/config.json")
}

/// Routes that reveal the content or the file names of commit 1.
fn routes_of_new_commit() -> Vec<String> {
    let routes = |revision: String| {
        [
            format!("org/private/resolve/{revision}/sub/config.json"),
            format!("api/models/org/private/tree/{revision}"),
            format!("api/models/org/private/revision/{revision}"),
            format!("api/models/org/private/revision/{revision}?expand=downloads"),
        ]
    };
    ["main".to_owned(), format!("{:040x}", 1)].map(routes).concat()
}

/// The caller `former` reads commit 0 of a private repository and is removed. Then `member` reads commit 1.
fn with_removed_caller() -> (Arc<Hub>, Cluster) {
    let upstream = Hub::like_the_public_one();
    let cluster = cluster(&upstream, 1);
    for (commit, token, content) in [(0, "former", "old"), (1, "member", "new")] {
        upstream.set("models/org/private", sample(content, 0));
        upstream.make_private("models/org/private", token);
        upstream.commit.store(commit, Ordering::Relaxed);
        assert_eq!(get(&cluster, &config("private", commit), token), content);
    }
    assert_member_has_access(&cluster);
    (upstream, cluster)
}

fn assert_member_has_access(cluster: &Cluster) {
    for route in routes_of_new_commit() {
        let response = get(cluster, &route, "member");
        assert!(response == "new" || response.starts_with(['[', '{']), "{route}: {response}");
    }
}

#[test]
fn an_outage_opens_only_the_private_commits_that_the_caller_has_seen() {
    let (upstream, mut cluster) = with_removed_caller();
    go_offline(&upstream, &mut cluster);
    for route in routes_of_new_commit() {
        assert_eq!(get(&cluster, &route, "former"), "502 ", "{route}");
    }
    assert_eq!(get(&cluster, &config("private", 0), "former"), "old");
    assert_member_has_access(&cluster);
}

#[test]
fn a_rate_limit_opens_public_commits_but_no_private_ones() {
    let (upstream, mut cluster) = with_removed_caller();
    upstream.set("models/org/public", sample("public", 0));
    assert_eq!(get(&cluster, &config("public", 1), "former"), "public");
    upstream.rate_limited.store(true, Ordering::Relaxed);
    restart(&mut cluster);
    for route in routes_of_new_commit().into_iter().chain([config("private", 0)]) {
        assert_eq!(get(&cluster, &route, "former"), "429 ", "{route}");
    }
    assert_eq!(get(&cluster, &config("public", 1), "former"), "public");
}

#[test]
fn a_refusal_ends_cached_and_stored_permissions() {
    let (upstream, mut cluster) = with_removed_caller();
    for commit in [1, 0] {
        assert_eq!(get(&cluster, &config("private", commit), "former"), "404 reponotfound");
    }
    go_offline(&upstream, &mut cluster);
    assert_eq!(get(&cluster, &config("private", 0), "former"), "502 ");
}

#[test]
fn evicting_a_revocation_restores_no_grant() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/gated", sample("secret", 0));
    upstream.gate("models/org/gated", "former");
    let mut cluster = cluster(&upstream, 1);
    assert_eq!(get(&cluster, &config("gated", 0), "former"), "secret");
    upstream.gate("models/org/gated", "member");
    assert_eq!(get(&cluster, "org/gated/resolve/main/1.bin", "former"), "403 gatedrepo");

    // Overflow all classes of records except file grants. The keys of revocations start with "deny".
    let records = cluster.nodes[0].dir.join("data/hub");
    let filler = cluster.path("filler");
    std::fs::write(&filler, b"").expect("written");
    for prefix in ["64656e79", "ffffffff"] {
        for number in 0..=20_000 {
            std::fs::hard_link(&filler, records.join(format!("{prefix}{number:f>56}"))).expect("linked");
        }
    }
    // The first write after a start evicts.
    restart(&mut cluster);
    assert_eq!(get(&cluster, &config("gated", 0), "member"), "secret");

    go_offline(&upstream, &mut cluster);
    assert_eq!(get(&cluster, &config("gated", 0), "former"), "502 ");
    assert_eq!(get(&cluster, &config("gated", 0), "member"), "secret");
    assert!(records.join("evicted-revocations").exists(), "the revocation was not evicted");
}
