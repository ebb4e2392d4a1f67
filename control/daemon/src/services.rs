//! Constructs the services of the control daemon in dependency order.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_config::Paths;
use velo_object::NodeId;

use crate::cluster::admission::Admission;
use crate::cluster::authority::{Authority, AuthorityError, Tokens};
use crate::cluster::service::LIVENESS_GRACE;
use crate::cluster::{Cluster, Profile, StartError};
use crate::directory::DirectoryService;
use crate::endpoint::ContentReader;
use crate::etcd::EtcdClient;
use crate::imports::Imports;
use crate::metrics::Metrics;
use crate::mirror::Mirror;
use crate::names::Names;
use crate::observe::live::Live;
use crate::observe::overview::{Overviews, Reporter};
use crate::observe::reports::ReportProblems;
use crate::observe::speed_test::SpeedTests;
use crate::oci::{Images, Registries};
use crate::remote::ObjectStores;
use crate::replication::{Replication, Rollouts};
use crate::repositories::Repositories;
use crate::resolve::Resolver;
use crate::sync::{AntiEntropy, ReplicatedTable};
use crate::transfers::Transfers;
use crate::transfers::cache::Cache;
use crate::transfers::origin::Origin;
use crate::uploads::Uploads;
use crate::velod::Velod;
use crate::warming::Warming;

/// Interval between expiry passes.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval at which the number of deleted names is checked. Too many trigger an early pass.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// Startup settings of the control daemon.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The properties that the node publishes to other members.
    pub profile: Profile,
    /// URL of the Hugging Face hub.
    pub hub: String,
    /// Settings of the hub endpoint.
    pub hub_config: velo_config::Hub,
    /// Settings for container registries.
    pub oci: velo_config::Oci,
    /// Settings for names.
    pub names: velo_config::Names,
    /// Time after which the copies of a member that is down are replaced.
    pub repair_after: Duration,
    /// Git repositories.
    pub repositories: velo_config::Repositories,
}

/// All services, shared by the handlers of HTTP and peer requests.
pub struct Services {
    pub(crate) node: NodeId,
    pub(crate) velod: Velod,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) names: Arc<Names>,
    pub(crate) directory: Arc<DirectoryService>,
    pub(crate) resolver: Resolver,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) imports: Arc<Imports>,
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) images: Arc<Images>,
    pub(crate) uploads: Arc<Uploads>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) rollouts: Arc<Rollouts>,
    pub(crate) warming: Warming,
    pub(crate) sync: Arc<AntiEntropy>,
    pub(crate) repositories: Arc<Repositories>,
    pub(crate) speed_tests: Arc<SpeedTests>,
    pub(crate) live: Arc<Live>,
    pub(crate) overviews: Overviews,
}

impl Services {
    /// Loads the persisted state. Background tasks are not started.
    ///
    /// # Errors
    /// [`StartError`].
    pub(crate) async fn open(
        setup: Setup,
        velod: Velod,
        origin: Option<Origin>,
        cache: Option<Arc<Cache>>,
        stores: ObjectStores,
    ) -> Result<Arc<Self>, StartError> {
        let files = Paths::new(setup.data_dir.clone());
        let authority = match Authority::open(&setup.data_dir) {
            Ok(authority) => Some((authority, Tokens::open(&files)?)),
            Err(AuthorityError::Absent(_)) => None,
            Err(error) => return Err(error.into()),
        };
        let metrics = Arc::new(Metrics::new());
        let local_authority = authority.as_ref().map(|(authority, _)| authority);
        let (cluster, refs, policies) =
            Cluster::open(files, setup.profile, local_authority, velod.clone(), Arc::clone(&metrics)).await?;
        let admission = Arc::new(Admission::new(Arc::clone(&cluster), authority));
        let etcd = EtcdClient::new(&setup.repositories, &cluster.id);
        let names = Arc::new(Names::open(Arc::clone(&cluster), refs, setup.names, etcd).await?);
        let directory =
            Arc::new(DirectoryService::new(Arc::clone(&cluster)).map_err(StartError::Randomness)?);
        let resolver = Resolver::new(Arc::clone(&cluster), names.table(), Arc::clone(&directory));
        let transfers = Transfers::new(
            Arc::clone(&cluster),
            Arc::clone(&directory),
            names.table(),
            origin,
            cache.clone(),
        );
        let transfers = Arc::new(transfers);
        let imports = Arc::new(Imports::new(
            Arc::clone(&cluster),
            Arc::clone(&directory),
            Arc::clone(&transfers),
            stores,
            setup.hub,
            &setup.hub_config,
        ));
        let mirror = Mirror::new(&cluster, Arc::clone(&imports), Arc::clone(&transfers));
        let images = Arc::new(Images {
            registries: Registries { mirror: Arc::clone(&mirror), config: Arc::new(setup.oci) },
            imports: Arc::clone(&imports),
            velod: velod.clone(),
            content: ContentReader::new(velod.clone(), Arc::clone(&transfers)),
            temporary_dir: setup.data_dir,
        });
        let _ = imports.images.set(Arc::<Images>::downgrade(&images));
        let replication = Arc::new(Replication::new(
            Arc::clone(&cluster),
            Arc::clone(&directory),
            Arc::clone(&transfers),
            Arc::clone(&names),
            policies,
            setup.repair_after,
        ));
        replication.convert_delta_pins().await;
        let uploads = Uploads::load(
            Arc::clone(&cluster),
            Arc::clone(&names),
            Arc::clone(&transfers),
            Arc::clone(&replication.policies),
        )
        .await?;
        let rollouts = Arc::new(Rollouts::open(Arc::clone(&replication), setup.repair_after).await?);
        let warming = Warming::new(
            Arc::clone(&cluster),
            Arc::clone(&directory),
            Arc::clone(&transfers),
            Arc::clone(&imports),
        );
        let sync = Arc::new(AntiEntropy::new(
            Arc::clone(&cluster),
            ReplicatedTable::new(names.table(), Arc::clone(&names)),
            ReplicatedTable::new(Arc::clone(&replication.policies), Arc::clone(&replication)),
        ));
        let repositories = Arc::new(Repositories::new(
            setup.repositories,
            Arc::clone(&cluster),
            Arc::clone(&transfers),
            Arc::clone(&names),
            Arc::clone(&sync),
        ));
        let mut problem_reporters: Vec<Arc<dyn ReportProblems>> =
            vec![Arc::clone(&admission) as _, Arc::clone(&replication) as _, Arc::clone(&repositories) as _];
        problem_reporters.push(Arc::clone(&names) as _);
        problem_reporters.extend(cache.map(|cache| cache as Arc<dyn ReportProblems>));
        problem_reporters.push(Arc::clone(&uploads) as _);
        problem_reporters.push(Arc::clone(&rollouts) as _);
        let live = Arc::new(Live::new(
            Arc::clone(&cluster),
            names.table(),
            Arc::clone(&imports.urls),
            problem_reporters,
        ));
        let overviews = Overviews::new(Reporter {
            cluster: Arc::clone(&cluster),
            live: Arc::clone(&live),
            transfers: Arc::clone(&transfers),
            replication: Arc::clone(&replication),
            rollouts: Arc::clone(&rollouts),
            repositories: Arc::clone(&repositories),
        });
        metrics.set_identity(&cluster.profile.name, &cluster.profile.zone);
        Ok(Arc::new(Self {
            node: cluster.node,
            velod,
            metrics,
            speed_tests: Arc::new(SpeedTests::new(Arc::clone(&cluster))),
            cluster,
            admission,
            names,
            directory,
            resolver,
            transfers,
            imports,
            mirror,
            images,
            uploads,
            replication,
            rollouts,
            warming,
            sync,
            repositories,
            live,
            overviews,
        }))
    }

    /// Expires old records for as long as the node runs.
    pub(crate) async fn expiry_loop(self: Arc<Self>) {
        // Absent members are known only after gossip has converged.
        let mut interval = LIVENESS_GRACE;
        loop {
            self.names.expire_tombstones().await;
            self.replication.expire_policies().await;
            self.cluster.expire_absent_members().await;
            self.imports.expire_mappings().await;
            self.uploads.expire_tombstones();
            let last_pass = Instant::now();
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if last_pass.elapsed() >= interval || self.names.refs().has_excess_tombstones() {
                    break;
                }
            }
            interval = EXPIRY_INTERVAL;
        }
    }
}
