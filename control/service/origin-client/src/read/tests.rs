//! Tests of downloads with changing files, interruptions, rate limits and missing validators.

use std::sync::atomic::AtomicUsize;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::super::mock::{self, file};
use super::super::{HttpFile, Limit, ProbeResult, Ranges};
use super::*;

const SIZE: usize = (9 << 20) + 5;
const DAY: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
const NEXT_DAY: &str = "Fri, 02 Jan 2026 00:00:00 GMT";

fn remote(url: &str) -> Remote {
    let location = Location::Http(HttpFile::new(url.to_owned(), None));
    Remote { location, limit: Arc::new(Limit::default()) }
}

fn validator(etag: &str, modified: &str) -> Validator {
    let text = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    Validator { etag: text(etag), modified: text(modified), size_bytes: None }
}

async fn read(remote: &Remote, size: Option<u64>, expected: VersionCheck) -> Result<Vec<u8>, RemoteError> {
    let chunks = match size {
        Some(size) => {
            let ranges = Ranges::new(remote.clone(), expected, Arc::default());
            let starts = (0..size).step_by(4 << 20);
            futures_util::stream::iter(starts)
                .flat_map(move |start| ranges.read(start..size.min(start + (4 << 20))))
                .boxed()
        }
        None => remote.read(expected, Arc::default()),
    };
    Ok(chunks.try_collect::<Vec<Bytes>>().await?.concat())
}

#[tokio::test]
async fn never_mixes_ranges_of_two_versions() {
    // Servers that ignore preconditions, with different kinds of validator.
    for (old, new) in [
        ([(header::ETAG, "\"a\"")], [(header::ETAG, "\"b\"")]),
        ([(header::ETAG, "W/\"a\"")], [(header::ETAG, "W/\"b\"")]),
        ([(header::LAST_MODIFIED, DAY)], [(header::LAST_MODIFIED, NEXT_DAY)]),
    ] {
        let validator_headers = format!("{old:?}");
        let url = mock::serve(move |request| match request.index {
            0 | 1 => file(&request, &vec![b'a'; SIZE], &old),
            _ => file(&request, &vec![b'b'; SIZE], &new),
        });
        let remote = remote(&url.await);
        let Location::Http(location) = &remote.location else { panic!("expected an HTTP location") };
        let Ok(ProbeResult::File { validator, ranges: true }) = location.probe().await else {
            panic!("expected range support")
        };
        let result = read(&remote, Some(SIZE as u64), VersionCheck::Validator(validator)).await;
        assert!(
            matches!(result, Err(RemoteError::Changed(_))),
            "{validator_headers}: {:?}",
            result.map(|bytes| bytes.len())
        );
    }
}

#[tokio::test]
async fn truncation_and_failed_preconditions_count_as_changes() {
    let conditions = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&conditions);
    let url = mock::serve(move |request| {
        recorded.lock().push(format!(
            "{}{}",
            request.header(header::IF_MATCH),
            request.header(header::IF_UNMODIFIED_SINCE)
        ));
        if request.target == "/shrank" {
            file(&request, b"short", &[])
        } else {
            StatusCode::PRECONDITION_FAILED.into_response()
        }
    });
    let url = url.await;
    for (path, version) in [("/checks", validator("\"a\"", "")), ("/shrank", validator("", DAY))] {
        let part =
            Ranges::new(remote(&format!("{url}{path}")), VersionCheck::Validator(version), Arc::default())
                .read(5..9);
        let result: Result<Vec<Bytes>, _> = part.try_collect().await;
        assert!(matches!(result, Err(RemoteError::Changed(_))), "{path}: {result:?}");
    }
    assert_eq!(*conditions.lock(), ["\"a\"", DAY]);
}

#[tokio::test]
async fn a_busy_server_is_retried() {
    let url = mock::serve(|request| match request.index {
        0 => (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, "1")]).into_response(),
        1 => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        2 => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        _ => file(&request, b"content", &[]),
    });
    let remote = remote(&url.await);
    let started = std::time::Instant::now();
    assert_eq!(read(&remote, None, VersionCheck::Unavailable).await.expect("read succeeds"), b"content");
    assert!(started.elapsed().as_millis() >= 1000, "the retry was too early");
}

/// Starts a server that sends one raw response per connection and closes it. The last response is repeated.
async fn serve_raw(responses: Vec<Vec<u8>>) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}/x", listener.local_addr().expect("a local address"));
    tokio::spawn(async move {
        let count = AtomicUsize::new(0);
        while let Ok((mut connection, _)) = listener.accept().await {
            let response = &responses[count.fetch_add(1, Ordering::Relaxed).min(responses.len() - 1)];
            let mut request = [0; 4096];
            let _ = connection.read(&mut request).await;
            let _ = connection.write_all(response).await;
            let _ = connection.shutdown().await;
        }
    });
    url
}

#[tokio::test]
async fn an_interrupted_download_resumes_only_with_the_same_prefix() {
    let response = |content: &[u8]| [b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n", content].concat();
    let url = serve_raw(vec![response(b"abc"), response(b"abcd"), response(b"abcdef")]).await;
    assert_eq!(read(&remote(&url), None, VersionCheck::Unavailable).await.expect("read succeeds"), b"abcdef");
    let url = serve_raw(vec![response(b"abc"), response(b"xbcdef")]).await;
    let result = read(&remote(&url), None, VersionCheck::Unavailable).await;
    assert!(matches!(result, Err(RemoteError::Changed(_))), "{result:?}");
}

#[tokio::test]
async fn a_body_without_framing_needs_a_second_download() {
    let response = |content: &[u8]| [b"HTTP/1.1 200 OK\r\n\r\n", content].concat();
    let url = serve_raw(vec![response(b"abc"), response(b"abcdef")]).await;
    assert_eq!(read(&remote(&url), None, VersionCheck::Unavailable).await.expect("read succeeds"), b"abcdef");
}

/// Responds to a range with a body that trickles forever, so that no timeout ends it.
fn trickle(request: &mock::MockRequest, content: &[u8]) -> axum::response::Response {
    let bytes = futures_util::stream::repeat(content[0]).then(|byte| async move {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        Ok::<_, std::io::Error>(vec![byte])
    });
    file(request, content, &[]).map(|_| axum::body::Body::from_stream(bytes))
}

#[tokio::test]
async fn a_slow_range_continues_on_another_connection() {
    let content = Arc::new(vec![7; 48 << 20]);
    let served = Arc::clone(&content);
    let url = mock::serve(move |request| match request.index {
        1 => trickle(&request, &served),
        _ => file(&request, &served, &[]),
    });
    let read_bytes = Arc::new(AtomicU64::new(0));
    let remote = remote(&url.await);
    let ranges = Ranges::new(remote, VersionCheck::Hash, Arc::clone(&read_bytes));
    let reads = (0..12).map(|index| ranges.read(index << 22..(index + 1) << 22).try_collect::<Vec<Bytes>>());
    let chunks = futures_util::future::try_join_all(reads).await.expect("read succeeds");
    assert!(chunks.concat().concat() == *content);
    assert_eq!(read_bytes.load(Ordering::Relaxed), 48 << 20, "the received part is kept");
}

#[tokio::test]
async fn a_range_keeps_its_connection_while_the_caller_is_slow() {
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    let url = mock::serve(move |request| match counted.fetch_add(1, Ordering::Relaxed) {
        0..4 => file(&request, b"aaa", &[]),
        _ => trickle(&request, b"aaa"),
    });
    let ranges = Ranges::new(remote(&url.await), VersionCheck::Hash, Arc::default());
    for _ in 0..4 {
        ranges.read(0..3).try_collect::<Vec<Bytes>>().await.expect("read succeeds");
    }
    let mut chunks = ranges.read(0..3);
    let first = chunks.try_next().await.expect("read succeeds").expect("a chunk");
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(10)).await;
    tokio::time::resume();
    let rest: Vec<Bytes> = chunks.try_collect().await.expect("read succeeds");
    assert_eq!([first.to_vec(), rest.concat()].concat(), b"aaa");
    assert_eq!(requests.load(Ordering::Relaxed), 5);
}

#[tokio::test]
async fn files_share_the_connections_of_their_server() {
    let remote = remote("http://127.0.0.1:9/file");
    let [first, second] = [(); 2].map(|()| Ranges::new(remote.clone(), VersionCheck::Hash, Arc::default()));
    let reads = [first.read(0..1), first.read(1..2)];
    assert_eq!([first.window(), second.window()], [20, 10]);
    drop(reads);
    assert_eq!(second.window(), 20);
}

#[tokio::test]
async fn files_of_a_server_have_room_for_two_ranges_for_each_connection() {
    let remote = remote("http://127.0.0.1:9/file");
    let [first, second] = [(); 2].map(|()| Ranges::new(remote.clone(), VersionCheck::Hash, Arc::default()));
    assert_eq!(first.room(), 32);
    let counted = Vec::from_iter((0..20).map(|_| first.count_range()));
    assert_eq!([first.room(), second.room()], [12, 12]);
    let reads = Vec::from_iter((0..13).map(|_| second.start(0..1)));
    assert_eq!([first.room(), second.room()], [0, 0]);
    drop(counted);
    assert_eq!(first.room(), 19);
    drop(reads);
    assert_eq!([first.room(), first.window()], [32, 20]);
}

#[tokio::test]
async fn a_busy_server_gets_fewer_connections() {
    let url = mock::serve(|request| match request.index {
        0 => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        _ => file(&request, b"content", &[]),
    });
    let remote = remote(&url.await);
    let link = remote.limit.link(remote.url());
    let before = link.connections(256);
    let chunks: Result<Vec<Bytes>, _> =
        Ranges::new(remote, VersionCheck::Hash, Arc::default()).read(0..7).try_collect().await;
    assert_eq!(
        (chunks.expect("read succeeds").concat(), link.connections(256)),
        (b"content".to_vec(), before / 2)
    );
}
