//! Dispatches the requests of other nodes to the services of the top layer, and starts their loops.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use velo_core::loops::Loops;
use velo_core::{Core, Layer};
use velo_object::{Failure, NodeId};
use velo_peers::backup::{BackupRequest, BackupResponse};
use velo_peers::messages::{PeerRequest, PeerResponse};

use crate::observe::conditions::Conditions;
use crate::observe::live::Live;
use crate::services::Services;

#[async_trait]
impl Layer for Services {
    fn core(&self) -> &Core {
        &self.upstream
    }

    fn start_loops(self: Arc<Self>, loops: &Loops) {
        self.upstream.start_own_loops(loops);
        self.repositories.start_loops(loops);
        self.uploads.start_loops(loops);
        self.builds.start_loops(loops);
        self.backups.start_loops(loops);
        loops.start("leaving", &(Arc::clone(&self.leaving), loops.clone()), |(leaving, loops)| async move {
            loops.caught_up().await;
            leaving.leaving_loop().await;
        });
        loops.start("expiry", &self, Self::expiry_loop);
        loops.start("live", &self.live, Live::live_loop);
        loops.start("conditions", &self.conditions, Conditions::watch_loop);
    }

    async fn handle(&self, node: NodeId, request: PeerRequest) -> Result<PeerResponse, Failure> {
        match request {
            PeerRequest::Repository(inner) => {
                Ok(PeerResponse::Repository(self.repositories.handle_request(node, inner).await))
            }
            PeerRequest::Upload(inner) => self.uploads.handle(node, inner).await.map(PeerResponse::Upload),
            PeerRequest::Build(inner) => Ok(PeerResponse::Build(self.builds.handle(inner).await?)),
            PeerRequest::Overview { others, samples } => {
                let report = self.overviews.report(&others, samples).await;
                serde_json::to_string(&report).map(PeerResponse::Overview).map_err(Failure::other)
            }
            PeerRequest::Leaving(inner) => {
                self.leaving.handle(node, inner).await.map(PeerResponse::TakenOver)
            }
            PeerRequest::Backup(BackupRequest::Save { name, version, may_pass_on }) => {
                Ok(PeerResponse::Backup(BackupResponse::Attempt(
                    self.backups.handle_save(&name, version, may_pass_on).await,
                )))
            }
            PeerRequest::Backup(BackupRequest::Query(name)) => {
                Ok(PeerResponse::Backup(BackupResponse::Attempt(self.backups.attempt(&name))))
            }
            PeerRequest::Tunnel(number, step) => {
                let exit = self
                    .tunnel
                    .get()
                    .and_then(Weak::upgrade)
                    .ok_or_else(|| Failure::unavailable("its API is not open"))?;
                exit.handle(node, number, step).await.map(PeerResponse::Tunnel)
            }
            PeerRequest::Strain => serde_json::to_string(&self.live.causes.report_to(node))
                .map(PeerResponse::Overview)
                .map_err(Failure::other),
            PeerRequest::HasUploaded(token, id) => {
                let is_recorded = crate::upload_rights::is_recorded_here(self, token, id).await?;
                is_recorded
                    .then_some(PeerResponse::Done)
                    .ok_or_else(|| Failure::denied("the token has not uploaded it here"))
            }
            PeerRequest::Usage => self.speed_tests.own_usage().await,
            PeerRequest::TestContent { count, size_bytes } => {
                self.speed_tests.make_test_content(count, size_bytes).await.map(PeerResponse::TestContent)
            }
            request => self.upstream.handle(node, request).await,
        }
    }
}
