//! Test clusters whose nodes run this layer.

use std::path::Path;
use std::sync::Arc;

use velo_core::testing::{self, TestLayer};
use velo_core::velod::fake::Net;
use velo_core::{Core, Setup};
use velo_origin_client::ObjectStores;

use crate::UpstreamServices;

impl TestLayer for UpstreamServices {
    async fn start(core: Core, setup: Setup) -> Arc<Self> {
        Arc::new(Self::new(core, setup, ObjectStores::default()))
    }
}

pub(crate) type Node = testing::Node<UpstreamServices>;

pub(crate) async fn cluster(count: u16, origin: Option<&Path>) -> (Vec<Node>, Arc<Net>) {
    testing::cluster(count, origin).await
}
