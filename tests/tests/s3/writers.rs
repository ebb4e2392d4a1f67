//! Ordinary programs write to names and to buckets.

use std::path::{Path, PathBuf};

use velo_tests::services::{python, python_in, s3, s3_endpoint, tool};
use velo_tests::{Cluster, full, has_program, skip};

use super::{READER, WRITER, endpoint, script, text};

fn run_as_writer(cluster: &Cluster, python: &Path, name: &str, arguments: &[&str]) {
    let mut command = script(cluster, python, name, arguments);
    command.envs([("AWS_ACCESS_KEY_ID", "writer"), ("AWS_SECRET_ACCESS_KEY", "another secret")]);
    let output = command.output().expect("python starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {stderr}\n{}", cluster.nodes[0].log_tail());
}

/// Runs a scenario of `writers.py`.
fn write_with(writer: &str, python: Option<PathBuf>, program: Option<PathBuf>) {
    let (Some(bucket), Some(python), Some(program)) = (s3(), python, program) else { return };
    let cluster = Cluster::start_with(1, &s3_endpoint(&bucket, &format!("{READER}{WRITER}")));
    run_as_writer(&cluster, &python, "writers.py", &[&endpoint(&cluster, 0), writer, text(&program)]);
}

#[test]
fn names_and_buckets_support_the_same_write_operations() {
    let (Some(bucket), Some(python)) = (s3(), python(&["boto3"])) else { return };
    // Cached metadata must be replaced by invalidation, and not by its age.
    let keys = format!("{READER}{WRITER}buckets = [\"models\"]\nrevalidate_s = 3600\n");
    let cluster = Cluster::start_with(2, &s3_endpoint(&bucket, &keys));
    let first = endpoint(&cluster, 0);
    let second = endpoint(&cluster, 1);
    run_as_writer(&cluster, &python, "operations.py", &[&first, &second, &bucket.url()]);
}

#[test]
fn aws_synchronises_and_renames() {
    let program = tool("awscli", "aws");
    write_with("aws", python(&["boto3"]), program);
}

#[test]
fn rclone_synchronises_and_renames() {
    if !has_program("rclone") {
        return skip("rclone is missing (the Debian package rclone)");
    }
    write_with("rclone", python(&["boto3"]), Some("rclone".into()));
}

#[test]
fn s3cmd_synchronises_and_renames() {
    let python = python(&["boto3", "s3cmd"]);
    write_with("s3cmd", python.clone(), python.map(|python| python.with_file_name("s3cmd")));
}

#[test]
fn pyarrow_and_zarr_overwrite_data_sets() {
    if !full() {
        return skip("pyarrow and zarr are only installed in the full run");
    }
    // s3fs needs its own version of botocore.
    let python = python_in("python-data", &["pyarrow", "zarr", "s3fs"]);
    for writer in ["pyarrow", "zarr"] {
        write_with(writer, python.clone(), python.clone());
    }
}

#[test]
fn duckdb_overwrites_partitions() {
    if !full() {
        return skip("DuckDB is only installed in the full run");
    }
    // DuckDB verifies its maker's signature on this copy of the extension. conda-forge's build has none.
    let python = python_in("python-data", &["botocore", "duckdb==1.5.5", "duckdb-extension-httpfs==1.5.5"]);
    write_with("duckdb", python.clone(), python);
}
