//! Tests of the mirror layer against servers that hold back, damage or refuse their responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

use axum::body::Body;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::IntoResponse as _;
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use velo_origin_client::mock::serve;
use velo_peers::mirror::MirrorResponse;

use super::{Checksum, DocumentMethod, DocumentRequest, MirroredFile};
use crate::tests::cluster;

#[tokio::test]
async fn callers_share_requests_that_start_after_their_arrival() {
    let (nodes, _net) = cluster(1, None).await;
    let revalidator = &nodes[0].services.mirror.revalidator;
    let request = DocumentRequest {
        url: serve(|request| request.index.to_string().into_response()).await,
        ..Default::default()
    };
    let call = async || {
        let mut ticket = None;
        while let MirrorResponse::Pending(issued) = revalidator.poll(&request, ticket, true).await {
            ticket = Some(issued);
        }
    };
    futures_util::future::join_all((0..20).map(|_| call())).await;
    let requests = &nodes[0].services.metrics.mirror_upstream_requests;
    assert_eq!(requests.get(), 1);
    call().await;
    assert_eq!(requests.get(), 2);
}

#[tokio::test]
async fn an_outage_keeps_only_the_access_that_upstream_last_gave() {
    let (nodes, _net) = cluster(1, None).await;
    let status = Arc::new(AtomicU16::new(0));
    let current = Arc::clone(&status);
    let server =
        serve(move |_| StatusCode::from_u16(current.load(Ordering::Relaxed)).expect("valid").into_response())
            .await;
    let steps = [
        (200, "a", Some("alice"), 200),
        (200, "b", Some("alice"), 200),
        (200, "public", None, 200),
        (503, "a", Some("alice"), 200),
        (503, "a", Some("bob"), 503),
        (503, "a", None, 503),
        (429, "public", Some("bob"), 200),
        (403, "b", Some("alice"), 403),
        (503, "a", Some("alice"), 503),
        (404, "public", None, 404),
        (503, "public", None, 404),
        (503, "public", Some("bob"), 503),
        (503, "b", Some("alice"), 403),
    ];
    for step @ (upstream, path, caller, expected) in steps {
        status.store(upstream, Ordering::Relaxed);
        let url = format!("{server}/{path}");
        let authorization = caller.map(str::to_owned);
        let request = DocumentRequest { url, authorization, scope: server.clone(), ..Default::default() };
        let result = nodes[0].services.mirror.document(&request).await;
        assert_eq!(result.map_or_else(|error| error.status().as_u16(), |_| 200), expected, "{step:?}");
    }
}

#[tokio::test]
async fn a_file_is_sent_while_it_arrives_and_completed_only_if_it_is_right() {
    const SIZE: usize = 100_000;
    let (nodes, _net) = cluster(1, None).await;
    for (byte, size_bytes) in [(7, None), (7, Some(SIZE as u64)), (8, None), (8, Some(SIZE as u64))] {
        let may_end = Arc::new(Semaphore::new(0));
        let gate = Arc::clone(&may_end);
        // The server sends all bytes, but does not end its response.
        let url = serve(move |_| {
            let end = futures_util::stream::once(Arc::clone(&gate).acquire_owned()).map(|_| Vec::new());
            let chunks = futures_util::stream::iter([vec![byte; SIZE]]).chain(end);
            Body::from_stream(chunks.map(std::io::Result::Ok)).into_response()
        })
        .await;
        let checksum = Checksum::of(&[7; SIZE]);
        let file = MirroredFile { scope: url.clone(), url, checksum, size_bytes, authorization: None };
        let response = nodes[0].services.mirror.serve_file(&file, &Method::GET, &HeaderMap::new()).await;
        let mut body = response.expect("a response").into_body().into_data_stream();
        let mut received = Vec::new();
        while received.len() < SIZE - 1 {
            received.extend(body.next().await.expect("a chunk").expect("no error"));
        }
        assert!(received == [byte; SIZE - 1]);
        may_end.add_permits(1);
        let last = body.next().await.expect("the end");
        assert_eq!(last.ok().as_deref(), (byte == 7).then_some(&[7][..]));
    }
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_or_its_challenge() {
    let (nodes, _net) = cluster(1, None).await;
    let requests = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requests);
    let storage = serve(move |request| {
        count.fetch_add(1, Ordering::Relaxed);
        assert_eq!(request.header(header::AUTHORIZATION), "");
        let challenge = format!("Bearer realm=\"http://{}/token\"", request.header(header::HOST));
        (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, challenge)]).into_response()
    })
    .await;
    let server = serve(move |_| axum::response::Redirect::temporary(&storage).into_response()).await;
    for path in ["v2/a/manifests/v1", "simple/a/"] {
        let url = format!("{server}/{path}");
        let authorization = Some("Basic c2VjcmV0".to_owned());
        let result = nodes[0]
            .services
            .mirror
            .document(&DocumentRequest { url, authorization, ..Default::default() })
            .await;
        assert_eq!(result.expect_err("refused").status(), StatusCode::UNAUTHORIZED);
    }
    assert_eq!(requests.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_redirect_to_a_login_page_proves_no_access() {
    let (nodes, _net) = cluster(1, None).await;
    let server = serve(|request| match request.target.strip_prefix("/to") {
        Some(target) => axum::response::Redirect::temporary(target).into_response(),
        None if request.target == "/page" => axum::response::Html("text").into_response(),
        None => vec![0u8].into_response(),
    })
    .await;
    for step @ (method, path, expected) in [
        (DocumentMethod::Head, "page", 401),
        (DocumentMethod::FirstByte, "page", 401),
        (DocumentMethod::Head, "storage", 200),
        (DocumentMethod::Get, "page", 200),
    ] {
        let request = DocumentRequest { url: format!("{server}/to/{path}"), method, ..Default::default() };
        let result = nodes[0].services.mirror.document(&request).await;
        assert_eq!(result.map_or_else(|error| error.status().as_u16(), |_| 200), expected, "{step:?}");
    }
}

#[tokio::test]
async fn a_server_that_refuses_every_head_revokes_nothing() {
    let (nodes, _net) = cluster(1, None).await;
    let status = Arc::new(AtomicU16::new(200));
    let current = Arc::clone(&status);
    let server = serve(move |request| match (current.load(Ordering::Relaxed), &request.method) {
        (200, &Method::HEAD) => StatusCode::UNAUTHORIZED.into_response(),
        (200, _) => velo_origin_client::mock::file(&request, b"layer", &[]),
        (status, _) => StatusCode::from_u16(status).expect("valid").into_response(),
    })
    .await;
    let request = |path| DocumentRequest {
        url: format!("{server}/{path}"),
        scope: server.clone(),
        ..Default::default()
    };
    let requests = &nodes[0].services.metrics.mirror_upstream_requests;
    for (upstream, expected) in [(200, Some(5)), (503, Some(5)), (401, None), (503, None)] {
        status.store(upstream, Ordering::Relaxed);
        for path in ["first", "second"] {
            let head = nodes[0].services.mirror.head(&request(path), DocumentMethod::FirstByte).await;
            assert_eq!(head.ok().and_then(|head| head.file_bytes()), expected, "{upstream} {path}");
        }
    }
    assert_eq!(requests.get(), 8 + 1, "only the first request is a HEAD");
}

#[tokio::test]
async fn a_file_that_passes_through_is_completed_only_if_it_is_right() {
    let (nodes, _net) = cluster(1, None).await;
    let url = serve(|_| "wheel".into_response()).await;
    for content in [b"wheel", b"other"] {
        let headers = HeaderMap::new();
        let checksum = Checksum::of(content);
        let response =
            nodes[0].services.mirror.pass_read((&url, None), (&Method::GET, &headers), Some(&checksum)).await;
        let chunks: Vec<_> = response.expect("a response").into_body().into_data_stream().collect().await;
        let received: Vec<u8> = chunks.into_iter().flatten().flatten().collect();
        assert_eq!(received == b"wheel", content == b"wheel");
    }
}

#[tokio::test]
async fn a_document_holds_its_share_of_the_budget_until_it_is_sent() {
    const SIZE: usize = 100_000;
    let (nodes, _net) = cluster(1, None).await;
    let mirror = &nodes[0].services.mirror;
    let url = serve(|_| vec![7u8; SIZE].into_response()).await;
    let request = DocumentRequest { url, ..Default::default() };
    let free_bytes = mirror.budget.available_permits();
    let document = mirror.document(&request).await.expect("a document");
    assert!(document.body[..] == [7u8; SIZE]);
    let body = document.rewritten("page".to_owned());
    assert_eq!(mirror.budget.available_permits(), free_bytes - SIZE);
    drop(body);
    assert_eq!(mirror.budget.available_permits(), free_bytes);
}
