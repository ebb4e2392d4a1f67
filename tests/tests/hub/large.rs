//! The requests to the hub depend on the client's request, not on the size of the repository.

use std::sync::atomic::Ordering;

use super::upstream::Hub;
use super::{cluster, get, go_offline, sample, text};

#[test]
fn parts_of_a_large_repository_are_read_without_listing_it_and_stay_available_offline() {
    let upstream = Hub::like_the_public_one();
    upstream.set("datasets/org/large", sample("config", 20_000));
    let mut cluster = cluster(&upstream, 1);
    let paths = [
        "datasets/org/large/resolve/main/many/777",
        "datasets/org/large/resolve/main/none",
        "api/datasets/org/large/tree/main",
        "api/datasets/org/large/tree/main/many",
    ];
    let online = paths.map(|path| get(&cluster, path, ""));
    assert_eq!(online[..2], ["777", "404 entrynotfound"]);
    assert_eq!([2, 3].map(|index| online[index].matches("\"path\"").count()), [5, 1000]);
    for part in ["sub", "README.md"] {
        cluster.nodes[0].ok(&["get", &format!("hf://datasets/org/large/{part}"), text(&cluster.path(part))]);
    }
    assert_eq!(upstream.listed_entries.load(Ordering::Relaxed), 5 + 1000 + 1);

    go_offline(&upstream, &mut cluster);
    assert_eq!(paths.map(|path| get(&cluster, path, "")), online);
    assert_eq!(get(&cluster, "datasets/org/large/resolve/main/sub/config.json", ""), "config");
    assert_eq!(
        get(&cluster, "datasets/org/large/resolve/main/many/778", ""),
        "502 ",
        "unknown is not missing"
    );
}

#[test]
fn files_without_a_gate_need_no_access_check_of_their_own() {
    let upstream = Hub::like_the_public_one();
    upstream.set("kernels/org/kernel", sample("config", 0));
    let cluster = cluster(&upstream, 1);
    for token in ["", "one", "two"] {
        assert_eq!(get(&cluster, "kernels/org/kernel/resolve/main/sub/config.json", token), "config");
    }
    assert_eq!(upstream.resolves.load(Ordering::Relaxed), 1);
}
