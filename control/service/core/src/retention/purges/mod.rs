//! Erases content from all members. [`velo_peers::retention::order`] has the rule for what came before a purge.
//!
//! | part | task |
//! |---|---|
//! | `plan` | asks all members for the content and its users, removes the name, and issues the order |
//! | `team` | limits the purge of a team to what nobody else uses |
//! | `log`, `progress` | the orders, and their remainder on this node |
//! | `writes`, `claims` | order the writes of names against purges |
//! | `search`, `pins`, `scope` | find the content and its users on this node |
//! | `eraser`, `rebuild`, `survey` | rebuild the dependent versions, release the owners, and erase the files |
//! | `status`, `upkeep` | collect the confirmations, and complete a purge |
//!
//! **Invariant:** a node erases only after it has the names of a majority of the voters, and of each member that the
//! order awaits.

mod claims;
mod context;
mod eraser;
mod log;
mod pins;
mod plan;
mod progress;
mod rebuild;
mod scope;
mod search;
mod status;
mod survey;
mod team;
mod upkeep;
mod writes;

use std::collections::HashSet;
use std::sync::{Arc, OnceLock, Weak};

use tokio::sync::Notify;
use velo_api::PurgeView;
use velo_object::{Failure, ObjectId};
use velo_peers::messages::PeerResponse;
use velo_peers::refs::{RefName, Value};
use velo_peers::retention::order::{MAX_ROOTS, OrderRequest, OrderResponse, Relation, Use};
use velo_peers::retention::{Outcome, Purge, RetentionResponse};
use velo_runtime::{boxed, now_ms};

use self::context::Context;
pub use self::context::PurgeUploads;
use self::log::Log;
pub use self::plan::{PurgeError, PurgePlan, PurgeSubject};
use self::progress::{Ledger, Progress, Stage};
pub use self::team::Team;
pub use self::writes::WriteGuard;
use self::writes::{Write, Writes};
use super::history::History;
use super::locator::Locator;
use crate::cluster::Cluster;
use crate::names::Names;
use crate::replication::Replication;
use crate::transfers::Transfers;
use crate::velod::VelodError;

/// The purges of the cluster.
pub struct Purges {
    context: Context,
    /// Notified when this node has released the content of a purge.
    released: Notify,
}

impl Purges {
    pub(super) async fn open(
        cluster: &Arc<Cluster>,
        names: &Arc<Names>,
        history: &Arc<History>,
        locator: &Arc<Locator>,
        replication: &Arc<Replication>,
        transfers: &Arc<Transfers>,
    ) -> Result<Self, VelodError> {
        let velod = cluster.peers().velod;
        let log = Log::open(cluster).await?;
        let context = Context {
            ledger: Ledger::open(velod.clone(), log.all().into_keys().collect()).await?,
            cluster: Arc::clone(cluster),
            velod,
            names: Arc::clone(names),
            history: Arc::clone(history),
            locator: Arc::clone(locator),
            replication: Arc::clone(replication),
            transfers: Arc::clone(transfers),
            uploads: OnceLock::new(),
            log,
            writes: Writes::default(),
            erasing: tokio::sync::Mutex::default(),
        };
        Ok(Self { context, released: Notify::new() })
    }

    /// Includes the uploads of S3 clients in the purges. Only the first call has an effect.
    pub fn attach(&self, uploads: Weak<dyn PurgeUploads>) {
        self.context.uploads.get_or_init(|| uploads);
    }

    pub(crate) fn log(&self) -> &Log {
        &self.context.log
    }

    /// Carries out the purges on this node. Never returns.
    pub(super) async fn run(&self) {
        let Self { context, released } = self;
        tokio::join!(eraser::erase_loop(context, released), upkeep::upkeep_loop(context, released));
    }

    /// Learns the names and uploads of a majority of the voters.
    ///
    /// # Errors
    /// There is no quorum.
    #[boxed]
    pub async fn require_quorum(&self) -> Result<(), Failure> {
        plan::require_quorum(&self.context).await
    }

    /// Finds the content of a purge on all reachable members. The plan of a dry run must not be started.
    ///
    /// # Errors
    /// The name is unknown, other names keep all of the content, or it exceeds the limits of a purge.
    #[boxed]
    pub async fn plan(
        &self,
        what: &str,
        subject: PurgeSubject,
        team: Option<&Team>,
        dry_run: bool,
    ) -> Result<PurgePlan, Failure> {
        plan::prepare(&self.context, what, subject, team, !dry_run).await
    }

    /// Asks all members what a purge would do.
    #[boxed]
    pub async fn preview(&self, plan: &PurgePlan) -> PurgeView {
        status::preview(&self.context, &plan.order).await
    }

    /// Removes the name of a purge, and orders all members to carry it out. Returns its number.
    ///
    /// # Errors
    /// [`PurgeError`].
    #[boxed]
    pub async fn start(&self, plan: PurgePlan) -> Result<u64, PurgeError> {
        plan::issue(&self.context, plan).await
    }

    /// Returns the state of the last purges whose number and subject are selected. The newest is first.
    #[boxed]
    pub async fn status(&self, is_selected: &(dyn Fn(u64, &str) -> bool + Sync)) -> Vec<PurgeView> {
        status::collect(&self.context, is_selected).await
    }

    /// Keeps purges from erasing content while the caller points a name to it.
    ///
    /// # Errors
    /// The content was purged, and no member has all of it.
    #[boxed]
    pub async fn admit(&self, name: &RefName, id: ObjectId) -> Result<Option<WriteGuard<'_>>, Failure> {
        claims::admit(&self.context, name, id).await
    }

    /// Returns the numbers of those versions of a name that were purged. They are ordered from the newest.
    pub fn purged_versions(&self, name: &RefName, versions: &[Value]) -> HashSet<u64> {
        let mut purged = HashSet::new();
        // The content of the newer versions that were not purged.
        let mut kept = HashSet::new();
        for (index, value) in versions.iter().enumerate() {
            let Some(used) = Use::of_version(name, value, Relation::Old) else { continue };
            let is_erased = |number| {
                // Until this node has decided, the rule of another name may still spare it.
                let ledger = self.context.ledger.lock();
                ledger
                    .get(number)
                    .is_some_and(|purge| purge.stage >= Stage::Released && purge.roots.contains(&used.id))
            };
            let orders = self.context.log.concerning(used.id, Some(name));
            let is_purged = orders.iter().filter(|(_, order)| order.covers(&used)).any(|(number, order)| {
                order.name() == Some(name)
                    || !kept.contains(&used.id) && (order.overrides(name) || is_erased(number))
            });
            if is_purged && index > 0 {
                purged.insert(value.version);
            } else {
                kept.insert(used.id);
            }
        }
        purged
    }

    /// Returns whether a purge has erased some content for a name without finding a version of that name.
    pub(super) fn has_erased_unseen(&self, name: &RefName, id: ObjectId) -> bool {
        let orders = self.context.log.concerning(id, None);
        orders.iter().any(|(_, order)| order.overrides(name) && !order.marks.contains_key(name))
    }

    /// Returns whether a purge may still release a pin of some content on this node.
    pub(crate) async fn is_undecided(&self, id: ObjectId) -> Result<bool, VelodError> {
        let orders = self.context.log.concerning(id, None);
        if orders.is_empty() {
            return Ok(false);
        }
        let claims = pins::of(&self.context.velod, &[id].into()).await?.remove(&id).unwrap_or_default();
        // A purge can wait for a lost node long after another one has released the pins that it has observed.
        let may_release = |purge: &Progress| {
            let mut observed = purge.pins.get(&id).into_iter().flatten();
            purge.stage < Stage::Released && observed.any(|claim| claims.contains(claim))
        };
        let ledger = self.context.ledger.lock();
        Ok(orders.iter().any(|(number, _)| ledger.get(number).is_none_or(may_release)))
    }

    /// Returns the number of purges whose content this node has released.
    pub fn released_count(&self) -> usize {
        self.context.ledger.lock().values().filter(|purge| purge.stage >= Stage::Released).count()
    }

    pub(super) async fn handle_preview(&self, purge: Purge) -> Result<Outcome, Failure> {
        eraser::preview(&self.context, purge).await
    }

    pub(super) async fn handle_outcomes(&self, numbers: &[u64]) -> Result<Vec<Option<Outcome>>, VelodError> {
        eraser::outcomes(&self.context, numbers).await
    }

    pub(super) async fn handle(&self, request: OrderRequest) -> Result<PeerResponse, Failure> {
        let context = &self.context;
        let response = match request {
            OrderRequest::Push(records) => {
                context
                    .log
                    .orders
                    .merge(records)
                    .await
                    .into_iter()
                    .try_for_each(|merged| merged.map(drop))?;
                return Ok(PeerResponse::Done);
            }
            OrderRequest::Pull(digests) => {
                let records = context.log.orders.lock().page(&digests, now_ms());
                return Ok(PeerResponse::Retention(RetentionResponse::Records(records)));
            }
            OrderRequest::Remains(name) => {
                let mut remains = search::remains(context, &name, None).await?;
                remains.ids.extend(search::saved_content(context, &name).await.unwrap_or_default());
                // This node adds the others when it gets the order.
                remains.ids = remains.ids.into_iter().take(MAX_ROOTS + 1).collect();
                remains.objects = remains.objects.into_iter().take(MAX_ROOTS).collect();
                OrderResponse::Remains(remains)
            }
            OrderRequest::Users { ids, fence } => {
                if fence {
                    context.writes.fence(&ids);
                }
                OrderResponse::Users(search::users(context, &ids).await?)
            }
            OrderRequest::Claim { name, id, after_version } => OrderResponse::Claimed(
                claims::handle_claim(context, Write { name, id, after_version }).await?,
            ),
            OrderRequest::Age(number) => OrderResponse::AgeMs(context.log.age(number).as_millis() as u64),
        };
        Ok(PeerResponse::Retention(RetentionResponse::Order(response)))
    }
}
