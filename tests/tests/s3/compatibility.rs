//! Runs the read and write tests of Ceph's s3-tests against an S3 server. The tests that it passes are
//! repeated through a node, with its buckets and with names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;
use velo_tests::services::{Service, python, s3, s3_endpoint};
use velo_tests::{Cluster, skip};

/// Environment variable with the suite's directory. `tests/full s3` sets it.
const SUITE: &str = "S3_TESTS";
const TEST_FILE: &str = "s3tests/functional/test_s3.py";
/// The pytest expression for the read and list tests. It excludes one that takes minutes to delete a bucket.
const READS: &str = "(bucket_list or bucket_head or bucket_notexist or bucketv2_notexist or get_location or get_object_if or get_part \
    or object_head or object_raw or object_read or object_set_get or object_write or metadata_replaced or multipart_upload_contents \
    or ranged or atomic_read or special) and not copy and not not_skip_special and not versioning and not tenant";
/// The pytest expression for the write tests, without features that are settings of a bucket.
const WRITES: &str = "(object_write or object_set_get or metadata_replaced or object_copy or copy_object or multipart \
    or upload_part or multi_object or object_delete or delete_object or put_object_if or object_put or raw_put or anon_put \
    or atomic or object_checksum or content_encoding) and not (version or current or acl or policy or lifecycle or logging \
    or encryption or sse_ or object_lock or post_object or tagging)";
/// The expected failures through a node.
const DIFFERENCES: &str = include_str!("differences.txt");
/// Minimum numbers of agreeing tests. Fewer indicate that the suite or the server has changed.
const MIN_AGREEING: [(&str, usize); 2] = [("buckets", 130), ("names", 50)];

/// The result of one test of the suite.
#[derive(Debug, Deserialize)]
struct Outcome {
    passed: bool,
    /// The requests for objects that the test has sent.
    operations: Vec<String>,
    error: String,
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
            ("s3 main", "writer"),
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

    /// Runs the tests that match a pytest expression. `compatibility.py` describes the targets.
    fn run(
        &self,
        tests: &[String],
        expression: &str,
        (target, node): (&str, &str),
    ) -> BTreeMap<String, Outcome> {
        let outcomes = self.configuration.with_extension("json");
        let plugins = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/s3");
        let mut command = Command::new(&self.python);
        command.args(["-B", "-m", "pytest", "-q", "-p", "compatibility", "-p", "no:cacheprovider"]);
        command.args(["--tb=short", "--assert=plain", "-k", expression]).args(tests).current_dir(&self.dir);
        command.env("PYTHONPATH", plugins).env("S3TEST_CONF", &self.configuration);
        command.env("VELO_OUTCOMES", &outcomes).env("VELO_ENDPOINT", node).env("VELO_TARGET", target);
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
    // The suite deletes buckets behind the node's back, and reads them at once.
    let keys = "access_key = \"other\"\nsecret_key = \"its secret\"\nrevalidate_s = 0\n\
        write_access_key = \"writer\"\nwrite_secret_key = \"its secret\"\n";
    let cluster = Cluster::start_with(1, &s3_endpoint(&bucket, keys));
    let suite = Suite::new(dir, python, cluster.scratch.path(), &bucket);
    let node = cluster.nodes[0].s3().expect("the endpoint is enabled").to_string();
    let selected = format!("({READS}) or ({WRITES})");
    let direct = suite.run(&[TEST_FILE.to_owned()], &selected, ("server", ""));
    let passed = direct.iter().filter(|(_, outcome)| outcome.passed && !outcome.operations.is_empty());
    let passed: Vec<String> = passed.map(|(name, _)| format!("{TEST_FILE}::{name}")).collect();
    println!("server: {} of {} tests pass and use objects", passed.len(), direct.len());
    assert!(!passed.is_empty(), "{direct:?}");
    let mut unexpected = String::new();
    for (target, min_agreeing) in MIN_AGREEING {
        let outcomes =
            suite.run(&passed, if target == "names" { WRITES } else { &selected }, (target, &node));
        for (name, outcome) in &outcomes {
            match (outcome.passed, is_known_difference(name, target)) {
                (true, true) => {
                    _ = writeln!(unexpected, "{name} {target}: passes, but is in differences.txt")
                }
                (false, false) => _ = writeln!(unexpected, "{name} {target}: {}\n", outcome.error),
                _ => {}
            }
        }
        let agreeing = outcomes.values().filter(|outcome| outcome.passed).count();
        println!("{target}: {agreeing} of {} tests agree", outcomes.len());
        if agreeing < min_agreeing {
            let _ = writeln!(unexpected, "{target}: fewer than {min_agreeing} tests agree");
        }
    }
    assert!(unexpected.is_empty(), "{unexpected}{}", cluster.nodes[0].log_tail());
}

fn is_known_difference(test: &str, target: &str) -> bool {
    let mut lines = DIFFERENCES.lines().map(str::split_whitespace);
    lines.any(|mut words| words.next() == Some(test) && words.any(|word| word == target))
}
