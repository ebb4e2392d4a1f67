//! The server of a URL helps out if the only holder of its file is slow.

use std::fs;

use velo_tests::{Cluster, Settings, text};

use super::changing_bucket::Bucket;

const URL: &str = "s3://bucket/weights";
const SIZE: usize = (96 << 20) + 17;

#[test]
fn a_slow_holder_is_left_for_the_bucket() {
    let (bucket, settings) = Bucket::start(1, SIZE);
    let slow = Settings {
        extra: settings.extra.clone() + "[net.limits]\nupload = \"4Mbit/s\"\n",
        ..settings.clone()
    };
    let mut cluster = Cluster::start_with(1, &slow);
    cluster.nodes[0].ok(&["pin", URL]);
    cluster.join(&settings);
    cluster.wait_for_members();
    let node = &cluster.nodes[1];
    let dest = node.dir.join("weights");
    node.ok(&["get", URL, text(&dest)]);
    assert!(fs::read(&dest).unwrap() == bucket.versions[0].content);
    let from_bucket = node.metric("velo_control_origin_needed_bytes_total");
    assert!((1..SIZE as u64).contains(&from_bucket), "both sources deliver: {from_bucket}");
}
