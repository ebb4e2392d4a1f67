//! Weights are coded on the wire within a zone, over each fabric.

use velo_tests::content::{same_file, weights_file};
use velo_tests::{Cluster, Settings, over_each_fabric, text, wait_until};

over_each_fabric!(weights_are_coded_once_for_all_receivers);

fn weights_are_coded_once_for_all_receivers(fabric: &'static str) {
    // One piece: the first read from a peer permits coding, whatever the speed of this machine.
    const BYTES: u64 = 1_000_001;
    let mut cluster = Cluster::over(fabric, 3);
    let environment = vec![("VELO_NET_COMPRESS", "false".to_owned())];
    cluster.join(&Settings { fabric: Some(fabric), environment, ..Settings::default() });
    cluster.wait_for_members();
    let sender = &cluster.nodes[0];
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    weights_file(&source, 1, BYTES);
    let put = sender.json(&["put", text(&source)]);
    let mut saved = 0;
    for (receiver, percent) in cluster.nodes[1..].iter().zip([65..=67, 65..=67, 100..=100]) {
        let get = receiver.json(&["get", "--no-keep", put["id"].as_str().expect("an id"), text(&dest)]);
        assert!(same_file(&source, &dest));
        assert_eq!(get["received_bytes"], BYTES);
        std::fs::remove_file(&dest).expect("the file exists");
        wait_until("the worker has published its counters", || {
            receiver.counter("fabric_received_bytes_total") + sender.counter("packed_saved_bytes_total")
                >= BYTES + saved
        });
        let received = receiver.counter("fabric_received_bytes_total");
        assert!(percent.contains(&(received * 100 / BYTES)), "{received} bytes");
        saved += BYTES - received;
    }
    assert_eq!(sender.counter("coding_float_pieces_total"), 2);
    assert_eq!(sender.counter("coding_cache_hits_total"), 1);
    assert_eq!(sender.metric("velo_packed_saved_bytes_total"), saved);
}
