//! Stores mappings at other nodes, and finds them there.
//!
//! The *witnesses* of a file are the first nodes of the cluster in its rendezvous order. A lookup asks more nodes than
//! that, because members come and go. If a file is large or its server is down, it is worth asking all of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt as _;
use velo_core::peers::QUERY_TIMEOUT;
use velo_core::velod::VelodError;
use velo_object::{NodeId, SizedBlob};
use velo_peers::drafts::{DownloadRequest, DownloadResponse};
use velo_peers::payloads::SourceFile;
use velo_peers::readers::{Key, READER_TIMEOUT, rank_readers};
use velo_peers::signed::Signed;
use velo_runtime::boxed;

use super::hosts::Hosts;
use super::mapping::{Mapped, Mappings};

/// Number of other members that store a mapping.
const WITNESSES: usize = 2;
const CONCURRENT_REQUESTS: usize = 32;

/// The members that a lookup asks.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reach {
    /// The first in the file's order.
    Near = 8,
    /// All.
    Cluster = i32::MAX as isize,
}

/// The client of the witnesses.
pub struct Witnesses {
    hosts: Arc<Hosts>,
    mappings: Arc<Mappings>,
}

impl Witnesses {
    pub(super) fn new(hosts: Arc<Hosts>, mappings: Arc<Mappings>) -> Arc<Self> {
        Arc::new(Self { hosts, mappings })
    }

    /// Returns, for each member, the positions of the keys in whose order it is among the first `count`.
    fn assign(&self, keys: impl Iterator<Item = Key>, count: usize) -> BTreeMap<NodeId, Vec<usize>> {
        let members: Vec<NodeId> = self.hosts.members().into_iter().map(|(node, _)| node).collect();
        let mut assigned = BTreeMap::<NodeId, Vec<usize>>::new();
        for (position, key) in keys.enumerate() {
            for node in rank_readers(&key, members.clone()).into_iter().take(count) {
                assigned.entry(node).or_default().push(position);
            }
        }
        assigned
    }

    /// Returns the trusted mappings that other members have, in the order of the keys.
    pub(super) async fn find(&self, keys: &[Key], reach: Reach) -> Vec<Option<Mapped>> {
        let request = |(node, positions): (NodeId, Vec<usize>)| async move {
            let request = DownloadRequest::Find(positions.iter().map(|position| keys[*position]).collect());
            (positions, self.hosts.call(node, request, QUERY_TIMEOUT).await)
        };
        let assigned = self.assign(keys.iter().copied(), reach as usize);
        let mut responses =
            futures_util::stream::iter(assigned).map(request).buffer_unordered(CONCURRENT_REQUESTS);
        let mut found = vec![None; keys.len()];
        while found.contains(&None)
            && let Some((positions, response)) = responses.next().await
        {
            let Some(DownloadResponse::Mappings(mappings)) = response else { continue };
            for (position, signed) in positions.into_iter().zip(mappings) {
                if found[position].is_none() {
                    found[position] = signed.and_then(|signed| self.mappings.open(signed, &keys[position]));
                }
            }
        }
        found
    }

    /// Stores mappings on this node with one flush, and sends them to their witnesses in the background.
    pub(super) async fn publish(self: &Arc<Self>, mappings: Vec<(Key, Signed)>) -> Result<(), VelodError> {
        self.mappings.store_all(&mappings).await?;
        let assigned = self.assign(mappings.iter().map(|(key, _)| *key), WITNESSES);
        let requests: Vec<_> = assigned
            .into_iter()
            .map(|(node, positions)| {
                (node, positions.into_iter().map(|position| mappings[position].1.clone()).collect())
            })
            .collect();
        self.send(requests);
        Ok(())
    }

    /// Sends mappings to these members in the background.
    pub(super) fn send(self: &Arc<Self>, requests: Vec<(NodeId, Vec<Signed>)>) {
        let this = Arc::clone(self);
        velo_runtime::spawn(async move {
            let send =
                |(node, mappings)| this.hosts.call(node, DownloadRequest::Store(mappings), READER_TIMEOUT);
            futures_util::stream::iter(requests).map(send).buffer_unordered(CONCURRENT_REQUESTS).count().await
        });
    }

    /// Signs and distributes the mapping of a file that was uploaded through this node.
    #[boxed]
    pub async fn record_upload(
        self: &Arc<Self>,
        file: &SourceFile,
        content: SizedBlob,
    ) -> Result<(), VelodError> {
        let (_, signed) = self.mappings.sign(file, content.blob, content.size_bytes, Vec::new());
        self.publish(vec![(file.key(), signed)]).await
    }
}
