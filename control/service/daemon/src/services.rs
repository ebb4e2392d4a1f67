//! Constructs the services of the control daemon in dependency order.

use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use velo_backup::Backups;
use velo_core::cluster::StartError;
use velo_core::cluster::service::LIVENESS_GRACE;
use velo_core::transfers::cache::Cache;
use velo_core::{Core, Setup};
use velo_endpoints::builds::BuildCache;
use velo_endpoints::uploads::Uploads;
use velo_http_server::incoming::Incoming;
use velo_http_server::{Gate, TunnelExit};
use velo_origin_client::ObjectStores;
use velo_repositories::Repositories;
use velo_upstream::UpstreamServices;

use crate::leaving::Leaving;
use crate::observe::conditions::Conditions;
use crate::observe::live::Live;
use crate::observe::overview::{Overviews, Reporter};
use crate::observe::records::{Observation, Records};
use crate::observe::reports::ReportProblems;
use crate::observe::speed_test::SpeedTests;

/// Interval between expiry passes.
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// Interval at which short-lived members expire, and the number of deleted names is checked. Too many of these
/// trigger an early pass.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// All services, shared by the handlers of HTTP and peer requests. The value dereferences to the layer below.
pub struct Services {
    pub(crate) upstream: UpstreamServices,
    pub(crate) gate: Arc<Gate>,
    pub(crate) incoming: Arc<Incoming>,
    /// The API, for the requests that members pass on. Its router owns it.
    pub(crate) tunnel: OnceLock<Weak<TunnelExit>>,
    pub(crate) uploads: Arc<Uploads>,
    pub(crate) builds: Arc<BuildCache>,
    pub(crate) repositories: Arc<Repositories>,
    pub(crate) leaving: Arc<Leaving>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) speed_tests: Arc<SpeedTests>,
    pub(crate) live: Arc<Live>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) overviews: Overviews,
}

fn records(upstream: &UpstreamServices, gate: Arc<Gate>) -> Records {
    let imports = Arc::clone(&upstream.imports);
    let feed = move || {
        let flows = gate.flows.collect().into_iter().map(Observation::from);
        imports.all().iter().map(|import| Observation::from(&**import)).chain(flows).collect()
    };
    Records::new(
        Arc::clone(&upstream.cluster),
        upstream.names.table(),
        Arc::clone(&upstream.imports.urls),
        Box::new(feed),
    )
}

impl Services {
    /// Loads the persisted state. Background tasks are not started.
    ///
    /// # Errors
    /// [`StartError`].
    pub(crate) async fn open(
        core: Core,
        setup: Setup,
        cache: Option<Arc<Cache>>,
        stores: ObjectStores,
    ) -> Result<Arc<Self>, StartError> {
        let upstream = UpstreamServices::new(core, setup.clone(), stores);
        let Core { admission, cluster, names, placer, retention, rollouts, sync, transfers, .. } = &*upstream;
        let uploads = Uploads::load(&upstream).await?;
        let incoming = Incoming::new(&upstream, setup.incoming_dirs);
        let builds = BuildCache::open(&upstream, Arc::clone(&incoming), setup.builds).await?;
        let repositories = Arc::new(Repositories::new(
            setup.repositories,
            Arc::clone(cluster),
            Arc::clone(&upstream.imports.hub_client.records),
            Arc::clone(transfers),
            Arc::clone(names),
            Arc::clone(sync),
            Some((upstream.room.clone(), Arc::clone(&upstream.access))),
        ));
        let backups = Backups::new(&upstream, Arc::clone(&repositories));
        let leaving = Leaving::open(&upstream, Arc::clone(&uploads), Arc::clone(&repositories)).await?;
        let mut problem_reporters: Vec<Arc<dyn ReportProblems>> =
            vec![Arc::clone(admission) as _, Arc::clone(placer) as _, Arc::clone(&repositories) as _];
        problem_reporters.push(Arc::clone(names) as _);
        problem_reporters.push(Arc::clone(&upstream.mirror) as _);
        problem_reporters.extend(cache.map(|cache| cache as Arc<dyn ReportProblems>));
        problem_reporters.push(Arc::clone(&uploads) as _);
        problem_reporters.push(Arc::clone(rollouts) as _);
        problem_reporters.push(Arc::clone(retention) as _);
        problem_reporters.push(Arc::clone(&upstream.access.audit) as _);
        problem_reporters.push(Arc::clone(&upstream.access.tokens) as _);
        problem_reporters.push(Arc::clone(&upstream.health) as _);
        problem_reporters.push(Arc::clone(&upstream.imports) as _);
        problem_reporters.push(Arc::clone(&leaving) as _);
        problem_reporters.push(Arc::clone(&backups) as _);
        let conditions = Arc::new(Conditions::new(Arc::clone(cluster)));
        problem_reporters.push(Arc::clone(&conditions) as _);
        let gate = Gate::new(&upstream);
        let live = Arc::new(Live::new(
            Arc::clone(cluster),
            records(&upstream, Arc::clone(&gate)),
            problem_reporters,
        ));
        let overviews = Overviews::new(Reporter {
            cluster: Arc::clone(cluster),
            live: Arc::clone(&live),
            transfers: Arc::clone(transfers),
            placer: Arc::clone(placer),
            rollouts: Arc::clone(rollouts),
            repositories: Arc::clone(&repositories),
            warming: Arc::clone(&upstream.warming),
        });
        let speed_tests = Arc::new(SpeedTests::new(Arc::clone(cluster)));
        Ok(Arc::new(Self {
            gate,
            conditions,
            incoming,
            tunnel: OnceLock::new(),
            upstream,
            uploads,
            builds,
            repositories,
            leaving,
            backups,
            speed_tests,
            live,
            overviews,
        }))
    }

    /// Expires old records for as long as the node runs.
    pub(crate) async fn expiry_loop(self: Arc<Self>) {
        // Absent members are known only after gossip has converged.
        let mut interval = LIVENESS_GRACE;
        loop {
            // A clock that is ahead would end removed names, purges and tokens early.
            if velo_core::sync::confirm::is_clock_confirmed(&self.cluster, &self.names).await {
                self.names.expire_tombstones().await;
                self.sync.expire_tables().await;
                self.imports.expire_mappings().await;
                self.uploads.expire_tombstones();
                if self.access.payers.record_missing().await.is_ok() {
                    self.access.tokens.remove_expired().await;
                }
                self.access.authors.expire();
            }
            self.cluster.expire_absent_members().await;
            let last_pass = Instant::now();
            loop {
                velo_runtime::tick(CHECK_INTERVAL).await;
                self.cluster.expire_ephemeral_members(Instant::now()).await;
                if last_pass.elapsed() >= interval || self.names.refs().has_excess_tombstones() {
                    break;
                }
            }
            interval = EXPIRY_INTERVAL;
        }
    }
}

impl Deref for Services {
    type Target = UpstreamServices;

    fn deref(&self) -> &UpstreamServices {
        &self.upstream
    }
}
