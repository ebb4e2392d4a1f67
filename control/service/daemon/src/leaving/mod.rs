//! Takes this node out of the cluster without a loss.
//!
//! The node announces that it is leaving, so that policies and voters replace it. It then repeats a pass over its
//! content and roles, and accepts writes as usual. After a pass that leaves nothing, it begins to *write through*: it
//! hands each write over before it acknowledges it. One more pass covers the earlier writes, however busy the node is.
//!
//! A node that *may stay*, such as one on a cordoned host, keeps a write that no other node can take, and begins again.
//!
//! **Invariant:** the node has finished only after a clean pass that began while it wrote through.

mod progress;
mod steps;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use velo_api::{LeavingOptions, LeavingState, LeavingView};
use velo_core::leaving::{Adoptions, RootHandover, ensure_staying, must_hand_over_write};
use velo_core::velod::VelodError;
use velo_endpoints::uploads::Uploads;
use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::leaving::LeavingRequest;
use velo_peers::refs::{DELTAS, RefName};
use velo_repositories::Repositories;
use velo_upstream::UpstreamServices;

use self::progress::{Progress, Step};
use self::steps::Steps;

/// The table and the key of the [`Plan`] in the metadata database.
const TABLE: &str = "leaving";
const KEY: &[u8] = b"plan";
/// Time for which a stopping node hands over what it owns. `velo up` kills it after 20 seconds.
const RESCUE_TIME: Duration = Duration::from_secs(8);
/// The pause between passes. It doubles while something is left.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// The pause of a node that has finished: at least this long, and this multiple of a pass.
const FINISHED_PAUSE: Duration = Duration::from_secs(15);
const FINISHED_PAUSE_FACTOR: u32 = 20;
const TAKE_BACK_ATTEMPTS: u32 = 30;

/// The durable part of leaving.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Plan {
    options: LeavingOptions,
    /// Whether the node has ever reported that it can be removed.
    has_finished: bool,
}

/// The service for leaving, and for the requests of other nodes that leave.
pub(crate) struct Leaving {
    steps: Steps,
    adoptions: Arc<Adoptions>,
    /// Its lock also serialises the changes of the state.
    plan: tokio::sync::Mutex<Plan>,
    /// Each request replaces it, which cancels the running pass.
    progress: watch::Sender<Arc<Progress>>,
}

impl Leaving {
    /// Loads the plan. Leaving ends here if it has finished, and was not for good.
    pub(crate) async fn open(
        upstream: &UpstreamServices,
        uploads: Arc<Uploads>,
        repositories: Arc<Repositories>,
    ) -> Result<Arc<Self>, VelodError> {
        let core = &**upstream;
        let succession = Arc::clone(&upstream.imports.succession);
        let stored = core.velod.metadata_get(TABLE, KEY).await?.filter(|_| core.cluster.is_leaving());
        let plan: Plan = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let this = Self {
            steps: Steps {
                core: core.clone(),
                roots: RootHandover::new(core),
                uploads,
                repositories,
                succession,
            },
            adoptions: Adoptions::new(core),
            plan: plan.into(),
            progress: watch::Sender::default(),
        };
        core.cluster.may_stay.store(plan.options.may_stay, Ordering::SeqCst);
        // The next pass reports a failure.
        let _ = this.set_writes_through(plan.has_finished);
        this.restart();
        if plan.has_finished
            && !plan.options.for_good
            && let Err(error) = this.stop().await
        {
            tracing::warn!(%error, "this node is still leaving: run `velo drain --undo`");
        }
        Ok(Arc::new(this))
    }

    pub(crate) fn view(&self) -> LeavingView {
        let mut view = self.progress.borrow().view();
        if view.state != LeavingState::Staying {
            view.moved += self.steps.roots.moved();
        }
        view
    }

    /// Starts leaving, or checks everything again.
    pub(crate) async fn start(&self, options: LeavingOptions) -> Result<(), VelodError> {
        let mut plan = self.plan.lock().await;
        let options = LeavingOptions { for_good: options.for_good || plan.options.for_good, ..options };
        *plan = self.save(Plan { options, ..*plan }).await?;
        self.steps.core.cluster.may_stay.store(options.may_stay, Ordering::SeqCst);
        self.steps.core.cluster.set_leaving(true).await?;
        self.restart();
        Ok(())
    }

    /// Ends leaving.
    pub(crate) async fn stop(&self) -> Result<(), VelodError> {
        let mut plan = self.plan.lock().await;
        if self.steps.core.cluster.is_leaving() {
            self.steps.core.cluster.set_leaving(false).await?;
            *plan = Plan::default();
            self.restart();
            let _ = self.set_writes_through(false);
        }
        Ok(())
    }

    fn restart(&self) {
        let progress = Progress::default();
        if self.steps.core.cluster.is_leaving() {
            progress.set_phase(LeavingState::Moving);
        }
        self.steps.roots.reset();
        self.progress.send_replace(Arc::new(progress));
    }

    async fn save(&self, plan: Plan) -> Result<Plan, VelodError> {
        let bytes = serde_json::to_vec(&plan).expect("plain data");
        self.steps.core.velod.metadata_put(TABLE, KEY, Some(bytes)).await.map(|()| plan)
    }

    fn writes_through(&self) -> bool {
        self.steps.core.cluster.writes_through.load(Ordering::SeqCst)
    }

    /// Also tells the commands that write through velod alone.
    fn set_writes_through(&self, is_on: bool) -> Result<(), Failure> {
        let cluster = &self.steps.core.cluster;
        cluster.writes_through.store(is_on, Ordering::SeqCst);
        let marker = cluster.paths.leaving_marker();
        let result = match (is_on, marker.exists()) {
            (true, false) => std::fs::write(&marker, ""),
            (false, true) => std::fs::remove_file(&marker),
            _ => Ok(()),
        };
        result.map_err(|error| Failure::other(format!("cannot change {}: {error}", marker.display())))
    }

    /// Works on the last request. Never returns.
    pub(crate) async fn leaving_loop(&self) {
        let mut requests = self.progress.subscribe();
        loop {
            let progress = Arc::clone(&requests.borrow_and_update());
            if progress.view().state == LeavingState::Staying {
                let mut is_done = self.take_back().await;
                // A successor may be down, or leaving too.
                while !is_done && tokio::time::timeout(MAX_PAUSE, requests.changed()).await.is_err() {
                    is_done = self.steps.roots.take_back().await;
                }
                if is_done {
                    let _ = requests.changed().await;
                }
                continue;
            }
            tokio::select! {
                biased;
                _ = requests.changed() => {}
                () = self.steps.core.cluster.kept_write.notified() => self.withdraw_result().await,
                () = self.leave(&progress) => {}
            }
        }
    }

    async fn withdraw_result(&self) {
        let _plan = self.plan.lock().await;
        self.restart();
        self.steps.core.cluster.set_finished_leaving(false).await;
    }

    /// Returns whether the successors have released their copies.
    async fn take_back(&self) -> bool {
        let is_released = self.steps.roots.take_back().await;
        for attempt in (1..=TAKE_BACK_ATTEMPTS).take_while(|_| !self.steps.core.cluster.is_leaving()) {
            let Err(error) =
                self.steps.repositories.succession.take_back(attempt == TAKE_BACK_ATTEMPTS).await
            else {
                break;
            };
            tracing::info!(%error, attempt, "cannot become the primary of a repository again");
            sleep(MAX_PAUSE).await;
        }
        is_released
    }

    /// Repeats the pass. It continues after the node has finished, because a successor may be lost before this node.
    async fn leave(&self, progress: &Arc<Progress>) {
        let options = self.plan.lock().await.options;
        let mut pause = MIN_PAUSE;
        loop {
            let started = Instant::now();
            let wrote_through =
                self.writes_through() && self.steps.core.cluster.paths.leaving_marker().exists();
            let is_clean = self.steps.pass(options, progress).await;
            if let Err(failure) = self.advance(progress, is_clean, wrote_through).await {
                progress.record(Step::Roles, Err(failure));
            }
            if !progress.is_clean() {
                sleep(pause.max(started.elapsed().min(FINISHED_PAUSE))).await;
                pause = (pause * 2).min(MAX_PAUSE);
            } else if wrote_through {
                sleep(FINISHED_PAUSE.max(started.elapsed() * FINISHED_PAUSE_FACTOR)).await;
            }
        }
    }

    /// Changes the state after a pass, unless a request has overtaken it.
    async fn advance(
        &self,
        progress: &Arc<Progress>,
        is_clean: bool,
        wrote_through: bool,
    ) -> Result<(), Failure> {
        let mut plan = self.plan.lock().await;
        if !Arc::ptr_eq(progress, &self.progress.borrow()) {
            return Ok(());
        }
        self.set_writes_through(is_clean || plan.has_finished)?;
        let is_finished = is_clean && wrote_through;
        if is_finished && !plan.has_finished {
            *plan = self.save(Plan { has_finished: true, ..*plan }).await?;
        }
        self.steps.core.cluster.set_finished_leaving(is_finished).await;
        progress.set_phase(if is_finished { LeavingState::Finished } else { LeavingState::Moving });
        Ok(())
    }

    /// Hands content over before a name refers to it, if this node writes through.
    pub(crate) async fn before_naming(&self, name: &RefName, id: ObjectId) -> Result<(), Failure> {
        // A delta moves with the versions that need it.
        if !name.as_str().starts_with(DELTAS) && must_hand_over_write(&self.steps.core.cluster) {
            self.steps.roots.hand_over_version(id, name).await?;
        }
        Ok(())
    }

    /// Hands a write over before it is acknowledged, if this node writes through.
    pub(crate) async fn after_write(&self) -> Result<(), Failure> {
        if must_hand_over_write(&self.steps.core.cluster) {
            Box::pin(self.steps.flush()).await
        } else {
            Ok(())
        }
    }

    /// Hands over what this node owns if it is unlikely to return, as far as time allows.
    pub(crate) async fn before_stop(&self) {
        if self.steps.core.cluster.profile.is_ephemeral || self.writes_through() {
            let result = tokio::time::timeout(RESCUE_TIME, Box::pin(self.steps.rescue())).await;
            if let Err(error) = result.unwrap_or_else(|_| Err(Failure::unavailable("the time is up"))) {
                tracing::warn!(%error, "content may be left on this node: run `velo drain --move` before a stop");
                let path = self.steps.core.cluster.paths.failed_handover();
                // The log has the reason too.
                let _ = velo_config::run_file::write(&path, error.to_string().as_bytes(), 0o640);
            }
        }
    }

    /// Has another member fetch and pin some content. Returns that member.
    pub(crate) async fn pin_elsewhere(&self, id: ObjectId) -> Result<NodeId, Failure> {
        self.steps.roots.pin_elsewhere(id).await
    }

    /// Takes something over from a member that leaves. Returns false while that takes time.
    pub(crate) async fn handle(&self, from: NodeId, request: LeavingRequest) -> Result<bool, Failure> {
        let Steps { core, repositories, succession, .. } = &self.steps;
        ensure_staying(&core.cluster)?;
        let is_done = match request {
            LeavingRequest::Root { id, owners } => self.adoptions.handle(from, id, owners).await?,
            LeavingRequest::Versions(versions) => {
                core.retention.history.adopt(versions).await.map(|()| true)?
            }
            LeavingRequest::Return(id) => self.adoptions.release_for(from, id).await.map(|()| true)?,
            LeavingRequest::Primary(name) => repositories.succession.promote(name).await?,
            LeavingRequest::Mappings(mappings) => succession.adopt(from, mappings).await.map(|()| true)?,
        };
        ensure_staying(&core.cluster).map(|()| is_done)
    }
}
