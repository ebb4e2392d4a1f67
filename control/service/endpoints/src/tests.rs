//! Test clusters whose nodes run the uploads and the layers below.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use velo_core::testing::{self, TestLayer};
use velo_core::velod::fake::Net;
use velo_core::{Core, Layer, Setup};
use velo_object::{Failure, NodeId};
use velo_origin_client::ObjectStores;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_upstream::UpstreamServices;

use crate::uploads::Uploads;

pub(crate) struct Services {
    upstream: UpstreamServices,
    pub(crate) uploads: Arc<Uploads>,
}

impl Deref for Services {
    type Target = UpstreamServices;

    fn deref(&self) -> &UpstreamServices {
        &self.upstream
    }
}

#[async_trait]
impl Layer for Services {
    fn core(&self) -> &Core {
        &self.upstream
    }

    async fn handle(&self, node: NodeId, request: PeerRequest) -> Result<PeerResponse, Failure> {
        match request {
            PeerRequest::Upload(inner) => self.uploads.handle(node, inner).await.map(PeerResponse::Upload),
            request => self.upstream.handle(node, request).await,
        }
    }
}

impl TestLayer for Services {
    async fn start(core: Core, setup: Setup) -> Arc<Self> {
        let uploads = Uploads::load(&core).await.expect("loaded");
        Arc::new(Self { upstream: UpstreamServices::new(core, setup, ObjectStores::default()), uploads })
    }
}

pub(crate) type Node = testing::Node<Services>;

pub(crate) async fn cluster(count: u16, origin: Option<&Path>) -> (Vec<Node>, Arc<Net>) {
    testing::cluster(count, origin).await
}
