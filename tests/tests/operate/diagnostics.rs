//! Performance diagnostics: `get --explain`, `bench` and `doctor --peer`.

use serde_json::Value;
use velo_tests::content::{many_files, random_file};
use velo_tests::services::http;
use velo_tests::{Cluster, text, wait_until};

#[test]
fn a_transfer_is_explained_and_measured() {
    let cluster = Cluster::start(2);
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    many_files(&source.join("small"), 1, 100, 4096);
    random_file(&source.join("large"), 2, 256 << 20);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();

    let got = cluster.nodes[1].json(&["get", "--explain", &id, text(&dest)]);
    let explained = &got["explained"];
    let seconds = |value: &Value| value.as_f64().expect("a number");
    let parts = explained["parts"].as_array().expect("parts");
    let of = |label: &str| {
        parts.iter().find(|part| part["what"] == label).map_or(0.0, |part| seconds(&part["seconds"]))
    };
    let sum: f64 = parts.iter().map(|part| seconds(&part["seconds"])).sum();
    assert!((sum - seconds(&explained["seconds"])).abs() < 1e-6, "{explained}");
    assert!(sum >= seconds(&got["seconds"]), "all of its time is explained: {got}");
    assert!(
        of("wire") > 0.0 && of("writing") > 0.0 && of("looking up: names, tiers, members") > 0.0,
        "{explained}"
    );
    assert!(seconds(&explained["verifiers"]["hash_seconds"]) > 0.0, "{explained}");
    assert_eq!(explained["others"], false);

    let peer = cluster.nodes[0].id();
    for fabric in ["tcp", "udp", "tcp"] {
        let received =
            || cluster.nodes[1].counter(&format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}"));
        let before = received();
        let measured =
            cluster.nodes[1].json(&["bench", "--peer", &peer, "--fabric", fabric, "--size", "64MiB"]);
        assert_eq!(measured["fabric"], fabric);
        assert_eq!(measured["files"], 4);
        for side in ["sender", "receiver"] {
            assert!(seconds(&measured[side]["stages"][0]["seconds_per_gb"]) > 0.0, "{measured}");
            assert!(measured[side]["cores_for_gbit_per_s"]["100"].as_u64() > Some(0), "{measured}");
        }
        // A file in memory needs no lock if it gets huge pages.
        assert!(measured["receiver"]["write_lock_seconds_per_gb"].is_number(), "{measured}");
        assert_ne!(measured["limit"]["resource"], "unknown");
        wait_until(&format!("64 MiB are counted for {fabric}"), || received() - before >= 64 << 20);
    }
    let survey = cluster.nodes[1].json(&["bench", "--peer", &peer, "--all", "--size", "16MiB"]);
    let rows = survey["rows"].as_array().expect("rows");
    assert!(rows.iter().map(|row| &row["fabric"]).eq(["udp", "tcp"]), "{survey}");
    assert!(
        rows.iter().all(|row| row["bytes_per_s"].as_u64() > Some(0) && row["limit"].is_string()),
        "{survey}"
    );
    let refused = cluster.nodes[1].run(&["bench", "--peer", &peer, "--fabric", "xdp"]);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        !refused.status.success() && message.contains("this node does not have the fabric xdp"),
        "{message}"
    );

    let found = cluster.nodes[1].run(&["--json", "doctor", "--peer", &peer]);
    let found: Value = serde_json::from_slice(&found.stdout).expect("JSON");
    let findings = found["findings"].as_array().expect("findings");
    assert!(
        findings.iter().any(|finding| finding["what"] == "members" && finding["verdict"] == "good"),
        "{found}"
    );
    let measured =
        |finding: &&Value| finding["what"].as_str().is_some_and(|label| label.starts_with("from "));
    assert!(findings.iter().find(measured).is_some_and(|finding| finding["verdict"] != "error"), "{found}");
}

#[test]
fn a_speed_test_leaves_no_records() {
    let cluster = Cluster::start(2);
    let source = &cluster.nodes[0];
    let node = &cluster.nodes[1];
    let file = cluster.path("file");
    let records = || -> Vec<u64> {
        let url = format!("http://{}/v1/transfers", node.http().expect("an address"));
        let bearer = format!("Bearer {}", node.token());
        let (_, _, body) = http("GET", &url, &[("Authorization", bearer.as_str())], &[]);
        let records: Vec<velo_api::Transfer> = serde_json::from_slice(&body).expect("records");
        records.iter().map(|record| record.job).collect()
    };
    random_file(&file, 1, 500_000);
    node.ok(&["pin", source.json(&["put", text(&file)])["id"].as_str().expect("an id")]);
    let before = records();
    assert!(!before.is_empty());
    node.ok(&["bench", "--peer", &source.id(), "--size", "1MiB"]);
    assert_eq!(records(), before);
}
