//! Buckets that are busy, that grant few rights, or that reject the credentials of some nodes.

use std::collections::HashMap;

use parking_lot::Mutex;
use velo_tests::{Cluster, text};

use crate::scripted_bucket::{Response, ScriptedBucket, assert_gets_model, failure};

#[test]
fn nodes_with_expired_keys_pass_their_files_on() {
    let bucket = ScriptedBucket::accepting("fresh");
    let mut cluster = Cluster::start_with(2, &bucket.settings("expired"));
    let (status, message) = failure(&cluster.nodes[0], "s3://bucket/model/0");
    assert_eq!(status, Some(1), "{message}");
    assert!(message.contains("ExpiredToken") && message.contains("renew"), "{message}");

    cluster.join(&bucket.settings("fresh"));
    cluster.wait_for_members();
    assert_gets_model(&cluster.nodes[2], "s3://bucket/model/");
}

#[test]
fn a_prefix_needs_no_right_outside_it_and_an_object_no_right_to_list() {
    let bucket = ScriptedBucket::start(|request| {
        if request.target.ends_with("/empty") {
            return Some(Response { headers: "ETag: \"0\"\r\n".to_owned(), ..Response::ok("") });
        }
        let is_inside = request.target.replace("%2F", "/").contains("model/");
        (!is_inside).then(|| Response::error(403, "AccessDenied"))
    });
    let cluster = Cluster::start_with(1, &bucket.settings("tests"));
    let node = &cluster.nodes[0];
    assert_gets_model(node, "s3://bucket/model");
    node.ok(&["get", "s3://bucket/empty", text(&cluster.path("empty"))]);
    assert!(cluster.path("empty").is_file());
    let (status, message) = failure(node, "s3://bucket/other");
    assert!(status == Some(1) && message.contains("AccessDenied"), "{message}");
}

#[test]
fn reads_and_listings_of_all_clouds_wait_for_a_busy_server() {
    let attempts = Mutex::new(HashMap::<String, usize>::new());
    let bucket = ScriptedBucket::start(move |request| {
        let mut attempts = attempts.lock();
        let count = attempts.entry(request.target.clone()).or_default();
        *count += 1;
        // Each page has its own retries.
        let refusals = if request.target.contains("=page2") { 5 } else { 1 };
        (*count <= refusals).then(|| Response::error(503, "SlowDown"))
    });
    let cluster = Cluster::start_with(1, &bucket.settings("tests"));
    for scheme in ["s3", "gs", "az"] {
        assert_gets_model(&cluster.nodes[0], &format!("{scheme}://bucket/model/"));
        let requests = bucket.take_requests();
        let first_pages =
            requests.iter().filter(|request| request.is_listing() && !request.target.contains("=page2"));
        assert!(first_pages.count() <= 2, "the listing of {scheme} started again");
    }
}

#[test]
fn all_clouds_classify_responses_alike() {
    let bucket = ScriptedBucket::start(|request| {
        let words = [("busy", 429, "SlowDown"), ("denied", 403, "AccessDenied"), ("invalid", 400, "Invalid")];
        let (_, status, code) = words.into_iter().find(|(word, ..)| request.target.contains(word))?;
        Some(Response { headers: "Retry-After: 7200\r\n".to_owned(), ..Response::error(status, code) })
    });
    let cluster = Cluster::start_with(1, &bucket.settings("tests"));
    for scheme in ["s3", "gs", "az"] {
        for (key, expected, phrase) in [
            ("busy", 4, "retry in 7200 s"),
            ("busy/", 4, "retry in 7200 s"),
            ("denied", 1, "may not be read"),
            ("denied/", 1, "may not be read"),
            ("invalid", 4, "400 Bad Request"),
            ("missing", 3, "there is nothing at"),
            ("missing*", 3, "select files with --include"),
        ] {
            let (status, message) = failure(&cluster.nodes[0], &format!("{scheme}://bucket/{key}"));
            assert!(
                status == Some(expected) && message.contains(phrase),
                "{scheme}, {key}: {status:?}, {message}"
            );
        }
    }
}
