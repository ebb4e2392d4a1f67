//! Tests of warm requests between several nodes.

use std::sync::Arc;
use std::time::Duration;

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_origin_client::mock::{file, serve};
use velo_peers::warming::{WarmContent, WarmEnd};
use velo_socket::ErrorCode;

use super::Warm;
use crate::tests::{Node, cluster};

/// Polls until all targets have finished.
async fn wait_for_results(node: &Node, warm: &Arc<Warm>) -> Vec<WarmEnd> {
    for _ in 0..3000 {
        node.services.warming.poll_nodes(warm).await;
        let ended: Vec<_> = warm.nodes().into_iter().filter_map(|target| target.state.ended).collect();
        if ended.len() == warm.nodes().len() {
            return ended;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out after one minute");
}

#[tokio::test]
async fn every_node_imports_the_url() {
    let (nodes, _net) = cluster(3, None).await;
    let url = serve(|request| file(&request, b"weights", &[(axum::http::header::ETAG, "\"a\"")])).await;
    let content = WarmContent::Url { url: format!("{url}/w"), hub: None, token: None };
    let warming = &nodes[0].services.warming;
    let warm = warming.warm("w".to_owned(), content, "all").await.expect("all are up");
    let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"weights") };
    assert_eq!(wait_for_results(&nodes[0], &warm).await, vec![WarmEnd::Complete { id, skipped_files: 0 }; 3]);
    for node in &nodes {
        assert_eq!(node.services.warming.tasks.lock().len(), 1, "each node runs one task");
    }

    // Every target reports an unreadable URL.
    let content = WarmContent::Url { url: "ftp://x/y".to_owned(), hub: None, token: None };
    let warm = warming.warm("y".to_owned(), content, "2").await.expect("two are up");
    let ended = wait_for_results(&nodes[0], &warm).await;
    assert_eq!(ended.len(), 2);
    assert!(
        ended.iter().all(|end| matches!(end, WarmEnd::Failed { code: ErrorCode::Invalid, .. })),
        "{ended:?}"
    );
}

#[tokio::test]
async fn nodes_are_chosen_by_number_and_zone_and_a_drained_one_refuses() {
    let (nodes, _net) = cluster(3, None).await;
    let warming = &nodes[0].services.warming;
    let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"absent") };
    let warm = async |selector: &str| {
        warming.warm("x".to_owned(), WarmContent::Id(id), selector).await.map(|warm| warm.nodes().len())
    };
    assert_eq!(warm("z").await.expect("a valid zone"), 3);
    assert_eq!(warm("1").await.expect("a valid count"), 1);
    for invalid in ["0", "4", "zone-9"] {
        assert!(warm(invalid).await.is_err(), "{invalid}");
    }
    nodes[1].services.cluster.drained.store(true, std::sync::atomic::Ordering::Relaxed);
    let warm = warming.warm("x".to_owned(), WarmContent::Id(id), "all").await.expect("all are up");
    let refused = warm.nodes().into_iter().filter(
        |target| matches!(&target.state.ended, Some(WarmEnd::Failed { reason, .. }) if reason.contains("drained")),
    );
    assert_eq!(refused.map(|target| target.node).collect::<Vec<_>>(), [nodes[1].id()]);
    warming.stop(&warm).await;
    assert!(warm.nodes().iter().all(|target| target.state.ended.is_some()));
}
