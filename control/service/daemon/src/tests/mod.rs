//! Tests of several control services on an in-memory network.

mod absence;
mod cluster;
mod content;
mod holders;
mod hub;
mod isolated;
mod large;
mod losses;
mod outdated;
mod supervision;

use std::path::Path;
use std::sync::Arc;

use velo_authority::testing::signer;
use velo_core::testing::{self, TestLayer};
use velo_core::velod::fake::Net;
use velo_core::{Core, Setup};
use velo_origin_client::ObjectStores;
use velo_peers::refs::paxos::{Message, Request};
use velo_peers::refs::{CheckedRef, SignedState};

pub(crate) use velo_core::testing::{cluster_with_setup, join, profile, until};

use crate::services::Services;

impl TestLayer for Services {
    async fn start(core: Core, setup: Setup) -> Arc<Self> {
        Self::open(core, setup, None, ObjectStores::default()).await.expect("started")
    }
}

pub(crate) type Node = testing::Node<Services>;

pub(crate) async fn cluster(count: u16, origin: Option<&Path>) -> (Vec<Node>, Arc<Net>) {
    testing::cluster(count, origin).await
}

/// Returns the message with which a member announces the record of a name.
fn announcement(record: CheckedRef) -> Message<Request, SignedState> {
    let message: Message<Request> = Message { learned: vec![record.into()], ..Request::Learn.into() };
    message.into_signed()
}
