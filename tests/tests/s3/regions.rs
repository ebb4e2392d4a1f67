//! Buckets in another region than `origin.region`.

use velo_tests::Cluster;
use velo_tests::content::{random_file, same_file};
use velo_tests::services::{http, nginx, python, s3, s3_endpoint};

use super::{READER, WRITER, endpoint, run, text};

#[test]
fn reads_writes_and_the_origin_follow_a_bucket_to_its_region() {
    let (Some(bucket), Some(python)) = (s3(), python(&["boto3"])) else { return };
    let scratch = tempfile::tempdir().expect("a folder");
    let directives = format!(
        "client_max_body_size 0; proxy_pass {};
        if ($http_authorization !~ /eu-west-1/s3/) {{ add_header x-amz-bucket-region eu-west-1 always; return 400; }}",
        bucket.url()
    );
    let Some(regional) = nginx(scratch.path(), scratch.path(), &directives) else { return };
    // Each kind of request has its own bucket, so that it has to find the region itself.
    for (path, content) in [("origin", ""), ("small", ""), ("large", ""), ("models/file", "content")] {
        assert_eq!(http("PUT", &format!("{}/{path}", bucket.url()), &[], content.as_bytes()).0, 200);
    }
    let mut settings = s3_endpoint(&regional, &format!("{READER}{WRITER}"));
    settings.extra = settings.extra.replace("[origin]\n", "[origin]\nurl = \"s3://origin/store\"\n");
    let cluster = Cluster::start_with(1, &settings);
    let node = &cluster.nodes[0];
    let file = cluster.path("file");
    let copy = cluster.path("copy");
    node.ok(&["get", "s3://models/file", text(&copy)]);
    assert_eq!(std::fs::read(&copy).expect("the copy"), b"content");
    for (name, size_bytes) in [("small", 100), ("large", 4 << 20)] {
        random_file(&file, 1, size_bytes);
        run(&cluster, &python, "upload.py", &[&endpoint(&cluster, 0), name, text(&file)]);
        node.ok(&["get", &format!("s3://{name}/file"), text(&copy)]);
        assert!(same_file(&file, &copy), "{name}");
    }
    node.ok(&["put", "--origin", text(&file)]);
    let listing = http("GET", &format!("{}/origin", bucket.url()), &[], b"").2;
    assert!(String::from_utf8_lossy(&listing).contains("<Size>4194304</Size>"));
}
