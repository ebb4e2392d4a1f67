//! Long and unusual listings of buckets: a download has all selected files, or fails and deletes nothing.

use std::fs;
use std::path::Path;

use velo_tests::{Cluster, text};

use crate::scripted_bucket::{Request, Response, ScriptedBucket, failure};

const TRUNCATED: &str = "<IsTruncated>true</IsTruncated>";

/// Returns the entry of an object below `model/` that contains its key.
fn entry(path: &str) -> String {
    format!(
        "<Contents><Key>model/{path}</Key><Size>{}</Size><ETag>\"1\"</ETag>\
         <LastModified>2001-09-09T01:46:40.000Z</LastModified></Contents>",
        "model/".len() + path.len()
    )
}

fn next_token(token: impl std::fmt::Display) -> String {
    format!("{TRUNCATED}<NextContinuationToken>{token}</NextContinuationToken>")
}

fn parameter<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    request.target.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Starts a node, and a bucket whose listings have the elements that `page` returns.
fn start(page: fn(&Request) -> String) -> Cluster {
    let bucket = ScriptedBucket::start(move |request| {
        parameter(request, "prefix")?;
        Some(Response::ok(format!("<ListBucketResult>{}</ListBucketResult>", page(request))))
    });
    Cluster::start_with(1, &bucket.settings("tests"))
}

fn names(directory: &Path) -> Vec<std::ffi::OsString> {
    let entries = fs::read_dir(directory).expect("a directory");
    let mut names = Vec::from_iter(entries.map(|entry| entry.expect("an entry").file_name()));
    names.sort();
    names
}

#[test]
fn a_long_listing_is_filtered_to_its_end() {
    let cluster = start(|request| {
        let page: u32 =
            parameter(request, "continuation-token").map_or(0, |token| token.parse().expect("a page"));
        let image = |number| {
            format!("<Contents><Key>model/1/{page:03}{number:03}.jpg</Key><Size>1</Size></Contents>")
        };
        match page {
            0 => entry("0") + &next_token(1),
            1..=101 => (0..1000).map(image).collect::<String>() + &next_token(page + 1),
            _ => entry("2"),
        }
    });
    let node = &cluster.nodes[0];
    let dest = cluster.path("dest");
    fs::create_dir(&dest).expect("a directory");
    fs::write(dest.join("2"), "model/2").expect("a file");
    node.ok(&["get", "s3://bucket/model/", text(&dest), "--include", "0", "--include", "2", "--delete"]);
    assert_eq!(names(&dest), ["0", "2"]);
}

#[test]
fn an_endless_listing_stops_at_the_limit() {
    if !velo_tests::full() {
        return;
    }
    let cluster = start(|request| {
        let page: u32 =
            parameter(request, "continuation-token").map_or(0, |token| token.parse().expect("a page"));
        (0..1000).map(|number| entry(&format!("{page:05}{number:03}"))).collect::<String>()
            + &next_token(page + 1)
    });
    let (_, message) = failure(&cluster.nodes[0], "s3://bucket/model/");
    assert!(message.contains("more than 2000000 files"), "{message}");
}

#[test]
fn excluded_objects_leave_no_marker_and_no_error() {
    let cluster = start(|_| {
        let marker = "<Contents><Key>model/images</Key><Size>0</Size></Contents>";
        entry("0") + marker + &entry("images//invalid.jpg") + &entry("images/a.jpg")
    });
    let dest = cluster.path("dest");
    cluster.nodes[0].ok(&["get", "s3://bucket/model/", text(&dest), "--exclude", "*.jpg"]);
    assert_eq!(names(&dest), ["0"]);
}

#[test]
fn a_service_with_only_version_1_is_listed_to_the_end() {
    let cluster = start(|request| match parameter(request, "marker") {
        Some("model%2F0") => entry("1") + TRUNCATED + "<NextMarker>opaque</NextMarker>",
        Some("opaque") => entry("2") + "<IsTruncated>false</IsTruncated>",
        _ => entry("0") + TRUNCATED,
    });
    let dest = cluster.path("dest");
    cluster.nodes[0].ok(&["get", "s3://bucket/model/", text(&dest)]);
    assert_eq!(names(&dest), ["0", "1", "2"]);
}

#[test]
fn a_listing_that_does_not_advance_fails() {
    let cluster = start(|request| {
        match (request.target.split(['/', '?']).nth(1), parameter(request, "continuation-token")) {
            (Some("ignores"), _) => entry("0") + TRUNCATED,
            (Some("stops"), Some(_)) => TRUNCATED.to_owned(),
            (Some("cycles"), Some("a")) => next_token("b"),
            _ => entry("0") + &next_token("a"),
        }
    });
    let dest = cluster.path("dest");
    fs::create_dir(&dest).expect("a directory");
    fs::write(dest.join("1"), "model/1").expect("a file");
    for bucket in ["s3://repeats", "gs://repeats", "s3://ignores", "s3://stops", "s3://cycles"] {
        let output = cluster.nodes[0].run(&["get", &format!("{bucket}/model/"), text(&dest), "--delete"]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(4) && message.contains("incomplete"), "{bucket}: {message}");
        assert_eq!(names(&dest), ["1"], "{bucket}");
    }
}

#[test]
fn a_hub_that_repeats_a_page_fails_at_once() {
    let hub = ScriptedBucket::start(|request| {
        let path = request.target.split('?').next()?;
        Some(match path.contains("/tree/") {
            true => {
                Response { headers: format!("Link: <{path}?cursor=a>; rel=next\r\n"), ..Response::ok("[]") }
            }
            false => Response::ok(format!(r#"{{"sha": "{:040}"}}"#, 1)),
        })
    });
    let cluster = Cluster::start(1);
    let mut get = cluster.nodes[0].command(&["get", "hf://org/model", text(&cluster.path("model"))]);
    let output = get.env("HF_ENDPOINT", &hub.url).output().expect("velo runs");
    assert!(String::from_utf8_lossy(&output.stderr).contains("repeats a page"), "{output:?}");
}
