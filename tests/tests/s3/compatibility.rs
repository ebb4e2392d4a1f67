//! Runs the read tests of Ceph's s3-tests against an S3 server, directly and through a node, and compares the
//! results.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;
use velo_tests::services::{Service, python, s3, s3_endpoint};
use velo_tests::{Cluster, skip};

use super::text;

/// Environment variable with the suite's directory. `tests/full s3` sets it.
const SUITE: &str = "S3_TESTS";
/// The pytest expression for the read and list tests. It excludes one that takes minutes to delete a bucket.
const SELECTED: &str = "(bucket_list or bucket_head or bucket_notexist or bucketv2_notexist or get_location or get_object_if or get_part \
    or object_head or object_raw or object_read or object_set_get or object_write or metadata_replaced or multipart_upload_contents \
    or ranged or atomic_read or special) and not copy and not not_skip_special and not versioning and not tenant";
/// Tests that a server passes and a node does not: they read public buckets without a signature, which a node
/// refuses.
const UNSIGNED: [&str; 6] = [
    "test_bucket_list_objects_anonymous",
    "test_bucket_listv2_objects_anonymous",
    "test_object_raw_get",
    "test_object_raw_get_bucket_acl",
    "test_object_raw_get_bucket_gone",
    "test_object_raw_get_object_gone",
];
/// Minimum number of compared tests. Fewer indicate that the suite or the server has changed.
const MIN_COMPARED: usize = 80;

/// The result of one test of the suite.
#[derive(Debug, Deserialize)]
struct Outcome {
    passed: bool,
    /// The test's read requests that a node supports.
    reads: Vec<String>,
    why: String,
}

/// The suite and its configuration.
struct Suite {
    dir: PathBuf,
    python: PathBuf,
    configuration: PathBuf,
}

impl Suite {
    fn new(dir: PathBuf, python: PathBuf, scratch: &Path, bucket: &Service) -> Self {
        let mut settings = format!(
            "[DEFAULT]\nhost = {}\nport = {}\nis_secure = False\nssl_verify = False\n[fixtures]\nbucket prefix = velo-{{random}}-\n",
            bucket.address.ip(),
            bucket.address.port()
        );
        for (section, key) in [
            ("s3 main", "reader"),
            ("s3 alt", "other"),
            ("s3 tenant", "other"),
            ("iam", "other"),
            ("iam root", "other"),
            ("iam alt root", "other"),
        ] {
            let _ = writeln!(settings, "[{section}]\naccess_key = {key}\nsecret_key = its secret");
            let _ = writeln!(
                settings,
                "display_name = {key}\nuser_id = {key}\nemail = {key}@example.com\ntenant = {key}"
            );
        }
        let configuration = scratch.join("s3tests.conf");
        std::fs::write(&configuration, settings).expect("written");
        Self { dir, python, configuration }
    }

    /// Runs the selected tests, which read through this node if one is given.
    fn run(&self, node: Option<&str>) -> BTreeMap<String, Outcome> {
        let outcomes = self.configuration.with_extension("json");
        let plugins = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/s3");
        let mut command = Command::new(&self.python);
        command.args(["-B", "-m", "pytest", "-q", "-p", "compatibility", "-p", "no:cacheprovider"]);
        command.args(["--tb=short", "s3tests/functional/test_s3.py", "-k", SELECTED]).current_dir(&self.dir);
        command.env("PYTHONPATH", plugins).env("S3TEST_CONF", &self.configuration);
        command.env("VELO_OUTCOMES", &outcomes).env("VELO_ENDPOINT", node.unwrap_or_default());
        command.envs([("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_DEFAULT_REGION", "us-east-1")]);
        command.envs([("AWS_CONFIG_FILE", "/dev/null"), ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")]);
        let output = command.output().expect("pytest starts");
        // 1: some tests failed.
        let has_run = output.status.code().is_some_and(|code| code <= 1);
        assert!(
            has_run,
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        let outcomes = std::fs::read(outcomes).expect("the plugin has written them");
        serde_json::from_slice(&outcomes).expect("as it writes them")
    }
}

#[test]
#[ignore = "`tests/full s3` runs it with a copy of the suite"]
fn cephs_suite_gives_the_same_results_through_a_node() {
    let Some(dir) = std::env::var_os(SUITE).map(PathBuf::from) else {
        return skip("Ceph's s3-tests: S3_TESTS names no copy of them (`tests/full s3` makes one)");
    };
    let packages = ["boto3", "isodate", "munch", "pytest", "pytz", "requests"];
    let (Some(bucket), Some(python)) = (s3(), python(&packages)) else { return };
    // The suite changes objects and reads them at once.
    let keys = "access_key = \"reader\"\nsecret_key = \"its secret\"\nrevalidate_s = 0\n";
    let cluster = Cluster::start_with(1, &s3_endpoint(&bucket, keys));
    let suite = Suite::new(dir, python, cluster.scratch.path(), &bucket);
    let direct = suite.run(None);
    let node = cluster.nodes[0].s3().expect("the endpoint is enabled").to_string();
    let through_node = suite.run(Some(&node));
    let (mut same, mut wrong) = (0, String::new());
    for (name, outcome) in &through_node {
        let passes = direct.get(name).is_some_and(|outcome| outcome.passed);
        if !passes || outcome.reads.is_empty() {
            continue;
        }
        match (outcome.passed, UNSIGNED.contains(&name.as_str())) {
            (true, false) => same += 1,
            (false, true) => println!("{name}: a node refuses requests without a signature"),
            (true, true) => _ = writeln!(wrong, "{name}: a node answered a request without a signature"),
            (false, false) => _ = writeln!(wrong, "{name}: {}", outcome.why),
        }
    }
    println!("{same} tests of {} in {} say the same", through_node.len(), text(&suite.dir));
    assert!(wrong.is_empty(), "{wrong}{}", cluster.nodes[0].log_tail());
    assert!(same >= MIN_COMPARED, "only {same} tests were compared");
}
