//! Tests of file keys, and of imports from servers whose files change or are missing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use velo_object::ObjectId;
use velo_origin_client::mock::{chunked, file, serve};
use velo_peers::payloads::{SourceFile, Version};

use super::{Import, ImportError, Source, catch_panic};
use crate::hub::Upstream;
use crate::tests::{Node, cluster};

const SIZE: usize = 9 << 20;

/// Imports a URL and waits for the result.
async fn import(node: &Node, url: String, hub: &str) -> (Arc<Import>, Result<ObjectId, ImportError>) {
    let hub = Upstream { endpoint: hub.to_owned(), token: None };
    let import = node.services.imports.import(Source { url, hub, filter: Default::default() });
    loop {
        if let Some(result) = import.result() {
            return (import, result);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn content(node: &Node, id: &ObjectId) -> Vec<u8> {
    node.velod.state.lock().blobs[&id.blob].clone()
}

#[tokio::test]
async fn a_file_that_is_replaced_during_its_download_arrives_in_the_new_version() {
    let (nodes, _net) = cluster(1, None).await;
    let url = serve(|request| {
        let (letter, day) = if request.index < 3 { (b'a', "01") } else { (b'b', "02") };
        let modified = format!("Thu, {day} Jan 2026 00:00:00 GMT");
        file(&request, &vec![letter; SIZE], &[(header::LAST_MODIFIED, &modified)])
    });
    let (_, result) = import(&nodes[0], format!("{}/weights", url.await), "").await;
    assert!(
        content(&nodes[0], &result.expect("read succeeds")) == vec![b'b'; SIZE],
        "versions must not be mixed"
    );
}

#[tokio::test]
async fn a_constantly_changing_file_fails_and_stores_nothing() {
    let (nodes, _net) = cluster(1, None).await;
    let url = serve(|request| {
        let tag = format!("\"{}\"", request.index);
        file(&request, &vec![request.index as u8; SIZE], &[(header::ETAG, &tag)])
    });
    let url = format!("{}/weights", url.await);
    let (_, result) = import(&nodes[0], url.clone(), "").await;
    let reason = result.expect_err("no version can be read").to_string();
    assert!(reason.contains(&url) && reason.contains("changed while it was read"), "{reason}");
    assert!(nodes[0].velod.state.lock().blobs.is_empty());
}

#[tokio::test]
async fn a_small_file_with_unstable_etags_is_imported() {
    let (nodes, _net) = cluster(1, None).await;
    let url =
        serve(|request| file(&request, b"weights", &[(header::ETAG, &format!("\"{}\"", request.index))]));
    let (_, result) = import(&nodes[0], url.await, "").await;
    assert_eq!(content(&nodes[0], &result.expect("read succeeds")), b"weights");
}

#[tokio::test]
async fn alternating_etags_fall_back_to_a_single_response() {
    let (nodes, _net) = cluster(1, None).await;
    for size in [7, SIZE] {
        let url = serve(move |request| {
            let tag = ["\"a\"", "\"b\""][request.index % 2];
            file(&request, &vec![7; size], &[(header::ETAG, tag)])
        });
        let (_, result) = import(&nodes[0], url.await, "").await;
        assert!(content(&nodes[0], &result.expect("read succeeds")) == vec![7; size], "{size} bytes");
    }
}

#[tokio::test]
async fn a_large_file_is_read_from_a_server_that_refuses_ranges() {
    let (nodes, _net) = cluster(1, None).await;
    for refusal in [StatusCode::NOT_IMPLEMENTED, StatusCode::BAD_REQUEST, StatusCode::RANGE_NOT_SATISFIABLE] {
        let url = serve(move |request| match request.headers.contains_key(header::RANGE) {
            true => refusal.into_response(),
            false => file(&request, &vec![7; SIZE], &[(header::ETAG, "\"a\"")]),
        });
        let (_, result) = import(&nodes[0], url.await, "").await;
        assert!(content(&nodes[0], &result.expect("read succeeds")) == vec![7; SIZE], "{refusal}");
    }
}

#[tokio::test]
async fn a_panic_becomes_an_error() {
    let result: Result<(), _> = catch_panic("http://a.test/x", async { panic!("intentional panic") }).await;
    let reason = result.expect_err("the task panicked").to_string();
    assert!(reason.contains("http://a.test/x") && reason.contains("its log"), "{reason}");
}

#[tokio::test]
async fn imports_small_and_large_files_of_unknown_length() {
    static LARGE: [u8; SIZE] = [7; SIZE];
    let (nodes, _net) = cluster(1, None).await;
    for (length, notes) in [(SIZE, 1), (5, 1)] {
        let url = serve(move |_| chunked(&LARGE[..length])).await;
        let (import, result) = import(&nodes[0], url, "").await;
        assert!(content(&nodes[0], &result.expect("read succeeds")) == LARGE[..length]);
        assert_eq!(import.notes().len(), notes, "the missing version is reported");
    }
}

#[tokio::test]
async fn unreadable_files_are_skipped_and_reported() {
    let (nodes, _net) = cluster(1, None).await;
    let file_requests = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&file_requests);
    let hub = serve(move |request| {
        let text = request.target.as_str();
        if text.contains("/revision/") {
            return "{\"sha\": \"c0\"}".into_response();
        }
        if text.contains("/tree/") {
            let files = ["a", "b", "c", &"x".repeat(300)]
                .map(|path| format!("{{\"type\":\"file\",\"path\":\"{path}\",\"size\":1,\"oid\":\"00\"}}"));
            return format!("[{}]", files.join(",")).into_response();
        }
        count.fetch_add(1, Ordering::Relaxed);
        match text.ends_with("/b") {
            true => (StatusCode::FORBIDDEN, [("x-error-message", "b is gated")]).into_response(),
            false => file(&request, b"x", &[]),
        }
    });
    let hub = hub.await;
    let (first, result) = import(&nodes[0], "hf://org/model".to_owned(), &hub).await;
    let skipped = first.skipped_files();
    let [gated, long] = skipped.as_slice() else { panic!("{skipped:?}") };
    assert!(long.name.ends_with("xxx") && long.reason.contains("the file name is not valid"), "{long:?}");
    assert!(gated.name.ends_with("/b") && gated.reason.contains("b is gated"), "{gated:?}");
    let tree = velo_object::Tree::parse(content(&nodes[0], &result.expect("the other files are imported")))
        .expect("a tree");
    assert_eq!(tree.len(), 2);

    // An incomplete tree is not reused by the next import.
    let before = file_requests.load(Ordering::Relaxed);
    let (second, _) = import(&nodes[0], "hf://org/model".to_owned(), &hub).await;
    assert_eq!(second.skipped_files(), skipped);
    assert!(file_requests.load(Ordering::Relaxed) > before);
}

#[test]
fn keys_depend_on_the_url_unless_there_is_a_digest() {
    let file = |url: &str, version| SourceFile {
        url: url.to_owned(),
        version,
        size_bytes: None,
        ranges: true,
        part: None,
    };
    let same = |a: SourceFile, b: SourceFile| a.key() == b.key();
    let one = "http://one/x";
    let other = "http://other/x";
    assert!(same(file(one, Version::Sha256([1; 32])), file(other, Version::Sha256([1; 32]))));
    assert!(!same(file(one, Version::Sha256([1; 32])), file(one, Version::Sha256([2; 32]))));
    let tag = || Version::Tag("\"a\"".to_owned());
    assert!(same(file(one, tag()), file(one, tag())) && !same(file(one, tag()), file(other, tag())));
    assert!(!same(file(one, tag()), file(one, Version::Weak("\"a\"".to_owned()))));
    let part = |part| SourceFile { part, ..file(one, tag()) };
    assert!(!same(part(None), part(Some((0, 1)))) && !same(part(Some((1, 2))), part(Some((0, 1)))));
    assert!(!same(file("ab", Version::Tag("c".into())), file("a", Version::Tag("bc".into()))));
}
