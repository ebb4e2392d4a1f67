//! Cross-checks downloads whose server reports no digest, as with S3 and plain HTTP. A second node downloads
//! a random 1 % of the pieces. It uses another network path and other memory, so it detects errors of the
//! first node. Its signed attestation becomes part of the mapping.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::metrics::Metrics;
use velo_core::peers::Peers;
use velo_core::velod::Velod;
use velo_object::{BlobId, Failure, Outboard, Pieces, chaining_value};
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::payloads::{SourceFile, SpotCheckResult};
use velo_proto::readers::{LIVENESS_TIMEOUT, SpotCheckSampler, rank_readers};
use velo_proto::signed::Signed;
use velo_remote::{RemoteError, redact_url};

use super::list::Sources;
use super::mapping::Mappings;
use super::{ImportError, version};

/// Maximum number of nodes that are tried for a cross-check.
const MAX_CANDIDATES: usize = 2;
/// Timeout of one cross-check.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Requests cross-checks of this node's downloads, and performs them for other nodes.
pub(super) struct CrossChecker {
    velod: Velod,
    peers: Peers,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    sources: Arc<Sources>,
    mappings: Arc<Mappings>,
    sampler: Mutex<SpotCheckSampler>,
}

impl CrossChecker {
    pub(super) fn new(cluster: Arc<Cluster>, sources: Arc<Sources>, mappings: Arc<Mappings>) -> Arc<Self> {
        Arc::new(Self {
            velod: cluster.peers().velod,
            peers: cluster.peers(),
            metrics: cluster.peers().metrics,
            cluster,
            sources,
            mappings,
            sampler: Mutex::default(),
        })
    }

    /// Requests a cross-check from another node. Returns its attestation if it sampled any piece.
    pub(super) async fn request(
        &self,
        file: &SourceFile,
        token: Option<String>,
        blob: BlobId,
    ) -> Result<Option<Signed>, ImportError> {
        if file.version.is_digest() || !file.ranges || file.size_bytes == Some(0) {
            return Ok(None);
        }
        let outboard = self.velod.outboard(blob).await?.unwrap_or_default();
        for node in
            rank_readers(&file.key(), self.cluster.reachable_members()).into_iter().take(MAX_CANDIDATES)
        {
            if self.peers.request(node, &PeerRequest::Clock, LIVENESS_TIMEOUT).await.is_err() {
                continue;
            }
            let request = PeerRequest::SpotCheck {
                file: file.clone(),
                token: token.clone(),
                blob,
                outboard: outboard.clone(),
            };
            match self.peers.request(node, &request, TIMEOUT).await {
                Ok(PeerResponse::SpotCheck(SpotCheckResult::Same(attestation))) => return Ok(attestation),
                Ok(PeerResponse::SpotCheck(SpotCheckResult::Differs)) => {
                    return Err(ImportError::CrossCheckMismatch {
                        url: file.url.clone(),
                        node: self.cluster.describe(&node),
                    });
                }
                Ok(PeerResponse::SpotCheck(SpotCheckResult::Unable(reason))) => {
                    let url = redact_url(&file.url);
                    let node = node.short();
                    tracing::info!(%node, url, %reason, "a node cannot cross-check a download");
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }

    /// Downloads a sample of a file's pieces, and compares it with another node's blob.
    pub(crate) async fn check(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<String>,
        blob: BlobId,
        outboard: &[u8],
    ) -> SpotCheckResult {
        let pieces = Pieces::new(file.size_bytes.unwrap_or(0));
        let outboard = Outboard::decode(blob, outboard).ok();
        let size_matches = |outboard: &Outboard| Some(outboard.size_bytes()) == file.size_bytes;
        if pieces.count() > 1 && !outboard.as_ref().is_some_and(size_matches) {
            return SpotCheckResult::Unable(Failure::invalid(
                "the outboard in the request does not match the blob or its size",
            ));
        }
        let random = || {
            let mut bytes = [0; 8];
            // Without randomness the sample is predictable, but still valid.
            let _ = getrandom::fill(&mut bytes);
            u64::from_le_bytes(bytes)
        };
        let sampled_pieces = self.sampler.lock().choose(pieces.count(), random);
        for index in &sampled_pieces {
            // The requester times out too, and this handler occupies one of the few slots for peer requests.
            let read = self.read_piece(file, token.clone(), pieces.range(*index));
            let read = tokio::time::timeout(TIMEOUT, read).await;
            let read = read.unwrap_or_else(|_| Err(RemoteError::NoResponse(file.url.clone())));
            let is_match = read.map(|bytes| match &outboard {
                Some(outboard) => chaining_value(*index, &bytes) == outboard.values()[*index as usize],
                None => BlobId::of(&bytes) == blob,
            });
            match is_match {
                Ok(true) => {}
                Ok(false) => return SpotCheckResult::Differs,
                Err(error) => return SpotCheckResult::Unable(error.into()),
            }
        }
        SpotCheckResult::Same(
            (!sampled_pieces.is_empty())
                .then(|| self.mappings.attest(file, blob, sampled_pieces.len() as u64)),
        )
    }

    async fn read_piece(
        &self,
        file: &SourceFile,
        token: Option<String>,
        range: std::ops::Range<u64>,
    ) -> Result<Vec<u8>, RemoteError> {
        let start = file.part.map_or(0, |(start, _)| start);
        let remote = self.sources.open_remote(file, token)?;
        let read_bytes = Arc::new(AtomicU64::new(0));
        let range = start + range.start..start + range.end;
        let chunks: Result<Vec<_>, _> = remote
            .read_part(range, version::consistency_check(&file.version), Arc::clone(&read_bytes))
            .try_collect()
            .await;
        self.metrics.origin_read_bytes.inc_by(read_bytes.load(Ordering::Relaxed));
        Ok(chunks?.concat())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use axum::Router;
    use axum::http::{StatusCode, header};
    use velo_proto::payloads::Version;

    use super::*;

    /// Starts a server whose file has other bytes while the flag is set.
    async fn server(is_corrupt: Arc<AtomicBool>) -> String {
        let handler = move || {
            let content: &[u8] = if is_corrupt.load(Ordering::Relaxed) { b"wrong" } else { b"right" };
            let headers = [(header::CONTENT_RANGE, "bytes 0-4/5"), (header::ETAG, "\"a\"")];
            std::future::ready((StatusCode::PARTIAL_CONTENT, headers, content))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/file", listener.local_addr().expect("a local address"));
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(handler)).await });
        url
    }

    #[tokio::test]
    async fn a_cross_check_attests_equal_bytes_and_reports_different_ones() {
        let (nodes, _net) = crate::tests::cluster(3, None).await;
        let (services, is_corrupt) = (&nodes[0].services, Arc::new(AtomicBool::new(false)));
        let (url, version) = (server(Arc::clone(&is_corrupt)).await, Version::Tag("\"a\"".to_owned()));
        let file = SourceFile { url, version, size_bytes: Some(5), ranges: true, part: None };
        let blob = BlobId::of(b"right");
        // One piece in a hundred is sampled, so 199 attempts include at least one.
        let mut attestation = None;
        for _ in 0..199 {
            attestation = attestation.or(services
                .imports
                .cross_checker
                .request(&file, None, blob)
                .await
                .expect("the bytes match"));
        }
        let attestation = attestation.expect("a piece was sampled");
        let (mapping, signed) = services.imports.mappings.sign(&file, blob, 5, vec![attestation.clone()]);
        assert_eq!(nodes[1].services.imports.mappings.verify(&signed, &file.key()), Ok(mapping));
        let (_, forged) = services.imports.mappings.sign(&file, BlobId::of(b"wrong"), 5, vec![attestation]);
        let reason = nodes[1]
            .services
            .imports
            .mappings
            .verify(&forged, &file.key())
            .expect_err("the attestation is for another blob");
        assert!(reason.contains("confirmed different content"), "{reason}");

        is_corrupt.store(true, Ordering::Relaxed);
        let mut error = None;
        for _ in 0..398 {
            error = error.or(services.imports.cross_checker.request(&file, None, blob).await.err());
        }
        assert!(matches!(error, Some(ImportError::CrossCheckMismatch { .. })), "{error:?}");
    }

    #[tokio::test]
    async fn mappings_and_attestations_of_a_revoked_node_are_rejected() {
        let (nodes, _net) = crate::tests::cluster(3, None).await;
        let (services, revoked) = (&nodes[0].services, &nodes[2].services);
        let (url, version) = ("http://127.0.0.1:9/file".to_owned(), Version::Tag("\"a\"".to_owned()));
        let file = SourceFile { url, version, size_bytes: Some(5), ranges: true, part: None };
        let (key, blob) = (file.key(), BlobId::of(b"right"));
        let attestation = revoked.imports.mappings.attest(&file, blob, 1);
        // The revoked node downloaded a segment of a file that another node assembled.
        let segment = SourceFile { part: Some((0, 3)), size_bytes: Some(3), ..file.clone() };
        let segment = revoked.imports.mappings.attest(&segment, BlobId::of(b"rig"), 1);
        let (_, assembled) = services.imports.mappings.sign(&file, blob, 5, vec![segment]);
        let (mapping, downloaded) = revoked.imports.mappings.sign(&file, blob, 5, vec![]);
        let (_, attested) = services.imports.mappings.sign(&file, blob, 5, vec![attestation]);
        let files = [("name".to_owned(), file)];
        let listing = services.imports.mappings.listing_key(&files);
        assert!(services.imports.mappings.verify(&attested, &key).is_ok());
        assert!(services.imports.mappings.verify(&assembled, &key).is_ok());
        services.imports.accept_mapping(&downloaded).await.expect("the signer is a member");
        assert_eq!(services.imports.mappings.get(&key).await, Some((mapping, downloaded.clone())));

        services.admission.revoke(nodes[2].id()).await.expect("revoked");
        assert_eq!(services.imports.mappings.get(&key).await, None, "cached mappings are rejected too");
        for signed in [&downloaded, &attested, &assembled] {
            let reason = services.imports.mappings.verify(signed, &key).expect_err("the signer is revoked");
            assert!(reason.contains("is revoked"), "{reason}");
        }
        assert!(services.imports.accept_mapping(&downloaded).await.is_err());
        assert_ne!(services.imports.mappings.listing_key(&files), listing, "trees are rebuilt");
    }
}
