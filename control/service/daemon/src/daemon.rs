//! The daemon: waits for velod, opens the services, starts their tasks and listeners, and stops them cleanly.
//!
//! On a clean stop the node publishes a member record that marks it as having left, and stops gossiping.
//! After a crash its record stays unchanged, and gossip reports it as down.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use sd_notify::NotifyState;
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use velo_api::ControlJson;
use velo_authority::identity::Identity;
use velo_config::{Config, Paths, Reload, run_file};
use velo_core::cluster::Profile;
use velo_core::cluster::address::{self, AddressResolver};
use velo_core::cluster::finder::DuplicateProber;
use velo_core::loops::Selection;
use velo_core::names::RESIGN_TIMEOUT;
use velo_core::start::{GossipPort, start_node};
use velo_core::transfers::cache::Cache;
use velo_core::transfers::origin::Origin;
use velo_core::velod::{Socket, Velod, VelodError};
use velo_core::{Core, Setup};
use velo_http_server::HostNames;
use velo_object::NodeId;
use velo_origin_client::ObjectStores;
use velo_runtime::clock::SystemClock;
use velo_runtime::health::Health;
use velo_runtime::supervisor::Supervisor;
use velo_runtime::{spawn_critical, spawn_loop};
use velo_socket::Member;
use velo_socket::join::SEEDS_FILE;

use crate::http::{self, Addresses};
use crate::observe::causes::{DownloadLimits, download_limits};
use crate::ports::{EndpointAddresses, open_endpoints};
use crate::services::Services;

/// Delay before a missing velod is logged. Both daemons start at the same time.
const VELOD_LOG_DELAY: Duration = Duration::from_secs(3);
/// File in `run/` with the error that ended velo-control, for `velo status`.
const ERROR_FILE: &str = "control.error";
/// File in `run/` with the name of the task whose failure ended velo-control. The next process reports it.
const FAILED_TASK_FILE: &str = "control.failed-task";
/// Time that open requests get to finish after a stop signal.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Runs velo-control until SIGTERM or SIGINT. Before it reports readiness, `on_start` gets the function that applies a
/// changed configuration.
///
/// # Errors
/// The node has no identity, a port is in use, the configuration is invalid, or a task has failed and cannot restart.
pub fn run(config: Config, on_start: impl FnOnce(Reload)) -> anyhow::Result<()> {
    velo_config::logging::start("velo-control", &config.log).map_err(anyhow::Error::msg)?;
    velo_runtime::host::set_memory_bytes(memory_bytes(&config));
    let workers = velo_runtime::host::runtime_workers();
    velo_files::memory::limit_heap_retention(workers);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(velo_runtime::host::scaled(32))
        .thread_name("control")
        .enable_all()
        .build()?;
    let error_file = config.paths().run_dir().join(ERROR_FILE);
    let supervisor = Supervisor::new(Arc::new(SystemClock));
    let serving = Box::pin(serve_until_signal(config, &supervisor, on_start));
    let result = runtime.block_on(supervisor.scope().enter(serving));
    runtime.shutdown_timeout(Duration::from_secs(1));
    let _ = match &result {
        Ok(()) => std::fs::remove_file(error_file),
        Err(error) => std::fs::write(error_file, format!("{error:#}\n")),
    };
    result
}

/// Returns the memory of the cgroup or the host, without velod's caches of content.
fn memory_bytes(config: &Config) -> u64 {
    let host = rustix::system::sysinfo();
    let limit_bytes = velo_config::cgroup::memory_limit_bytes()
        .unwrap_or(u64::MAX)
        .min(host.totalram * u64::from(host.mem_unit));
    // velod lowers a memory tier that leaves too little.
    limit_bytes.saturating_sub(config.store.memory.0 + config.store.hot_memory.0).max(limit_bytes / 8)
}

async fn serve_until_signal(
    config: Config,
    supervisor: &Supervisor,
    on_start: impl FnOnce(Reload),
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (stop, stopped) = watch::channel(false);
    spawn_critical("signals", async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        let _ = stop.send(true);
    });
    let paths = config.paths();
    let mut stopping = stopped.clone();
    tokio::select! {
        result = serve(config, supervisor, stopped, on_start) => result,
        // No departure is announced, because `velo up` or systemd starts the next process at once.
        failure = supervisor.fatal_failure() => {
            let _ = run_file::withdraw(&paths.control_ready());
            let _ = std::fs::write(paths.run_dir().join(FAILED_TASK_FILE), failure.name);
            Err(failure.into())
        }
        // Startup does not watch the stop signal at every step.
        () = async { let _ = stopping.wait_for(|&stop| stop).await; tokio::time::sleep(RESIGN_TIMEOUT + SHUTDOWN_GRACE * 5).await } => Ok(()),
    }
}

async fn serve(
    config: Config,
    supervisor: &Supervisor,
    stopped: watch::Receiver<bool>,
    on_start: impl FnOnce(Reload),
) -> anyhow::Result<()> {
    let started = Instant::now();
    let paths = config.paths();
    let data_dir = paths.data_dir().to_owned();
    let data_paths = Paths::new(data_dir.clone());
    data_paths.check_format()?;
    let identity = Identity::load(&data_dir)
        .context("this node has no identity: run `velo cluster init`, or `velo up --join` with a token")?;
    let stores = ObjectStores::of_node(&config);
    let cache = Cache::open(&config.cache)?;
    let origin = config.origin_url().map(|url| Origin::open(url, &stores)).transpose()?;

    let socket = Socket::new(&paths.socket());
    let mut stop = stopped.clone();
    let ready = paths.velod_ready();
    let velod_addresses = tokio::select! {
        velod_addresses = wait_for_velod(&socket, &ready, identity.node) => velod_addresses?,
        _ = stop.wait_for(|&stop| stop) => return Ok(()),
    };
    let velod = Velod::new(socket);
    let _lock = lock_data_dir(&data_paths)?;
    let limit = Arc::clone(&stores.limit);
    let limits = DownloadLimits::new(download_limits(&config.net.limits).into());
    let reloaded = Arc::clone(&limits);
    on_start(Box::new(move |config| {
        limit.configure(&config.origin);
        *reloaded.lock() = download_limits(&config.net.limits);
    }));

    let seeds = read_seeds(&data_paths);
    let gossip_socket = UdpSocket::bind(velo_socket::dual_stack(config.gossip.listen))
        .await
        .with_context(|| format!("gossip cannot listen on {} (UDP)", config.gossip.listen))?;
    let gossip_address = SocketAddr::new(config.gossip.listen.ip(), gossip_socket.local_addr()?.port());
    let listener = TcpListener::bind(config.http.listen)
        .await
        .with_context(|| format!("HTTP cannot listen on {}", config.http.listen))?;
    let http_address = listener.local_addr()?;
    let tls = velo_http_server::Tls::open(&config.http)?;
    if tls.is_none() {
        http::warn_of_exposure(http_address);
    }
    let host_names = HostNames::new(&config);

    let address_resolver = Arc::new(AddressResolver::new(&config, gossip_socket.local_addr()?, &seeds));
    let advertised = address_resolver.advertised(&velod_addresses).await;
    let mut setup = setup(&config, advertised.addresses, advertised.gossip, seeds)?;
    setup.profile.address_resolver = Some(address_resolver);
    let core = Core::open(setup.clone(), velod, origin, cache.clone()).await?;
    let services = Services::open(core, setup, cache, stores).await?;
    services.live.causes.enable(limits);
    let random_error = |error| anyhow::anyhow!("cannot generate random bytes: {error}");
    let duplicate_prober =
        DuplicateProber::new(services.cluster.identity.load_full(), services.cluster.profile.gossip, started);
    let duplicate_prober = Arc::new(duplicate_prober.map_err(random_error)?);
    services.cluster.check_for_older_duplicate(Arc::clone(&duplicate_prober)).await?;
    report_earlier_failure(&paths, &services.health);

    // Other nodes may connect as soon as readiness is reported, so peer requests must be served first.
    let gossip = GossipPort { socket: Box::new(gossip_socket), duplicates: Some(duplicate_prober) };
    let start = async {
        // This is read first, because the loops fetch the members' records.
        let admitter = services.sync.unmet_admitter();
        start_node(Arc::clone(&services) as _, supervisor, Some(gossip), Selection::All).await?;
        if let Some(admitter) = admitter {
            services.sync.introduce(admitter).await;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = start => result?,
        _ = stop.wait_for(|&stop| stop) => return Ok(()),
    }
    spawn_loop("heap_trim", &(), |()| trim_memory_loop());

    let EndpointAddresses { hub, oci, s3, git, packages, builds } =
        open_endpoints(&services, &config, tls.as_ref(), &stopped).await?;
    let token = write_token(&data_paths)?;
    let addresses = Addresses { http: http_address, gossip: gossip_address };
    let router = http::router(Arc::clone(&services), &token, addresses, host_names);
    if let Err(error) = velo_http_server::serve_unix(&paths.api_socket(), router.clone()) {
        tracing::warn!(%error, "cannot create run/api.sock; Git hooks use the TCP port of the API");
    }
    let mut stop_http = stopped.clone();
    let (api_closed, api_server) = oneshot::channel();
    spawn_critical("http.listen", async move {
        let stop = async move {
            let _ = stop_http.wait_for(|&stop| stop).await;
        };
        velo_http_server::serve(listener, router, tls, velo_http_server::STALL_TIMEOUT, stop).await;
        let _ = api_closed.send(());
    });

    let ready = ControlJson {
        pid: std::process::id(),
        http: http_address,
        gossip: gossip_address,
        hub,
        oci,
        s3,
        git,
        packages,
        builds,
    };
    write_run_file(&paths.control_ready(), &serde_json::to_vec(&ready)?, 0o644)?;
    let _ = std::fs::remove_file(data_paths.run_dir().join(ERROR_FILE));
    tracing::info!(node = %services.node, http = %http_address, gossip = %gossip_address, "velo-control is ready");
    let _ = sd_notify::notify(&[NotifyState::Ready]);

    let mut stop = stopped;
    tokio::select! {
        _ = stop.wait_for(|&stop| stop) => {}
        () = notify_watchdog(&services) => {}
        // Do not announce a departure: the other process with this identity keeps running.
        duplicate = services.cluster.wait_for_older_duplicate() => {
            let _ = run_file::withdraw(&paths.control_ready());
            return Err(duplicate.into());
        }
    }
    tracing::info!("velo-control is stopping");
    let _ = sd_notify::notify(&[NotifyState::Stopping]);
    let _ = run_file::withdraw(&paths.control_ready());
    prepare_stop(&services).await;
    // Event streams and long downloads must not delay the exit.
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, api_server).await;
    Ok(())
}

/// Derives the settings of the services from the configuration and the node's advertised addresses.
pub(crate) fn setup(
    config: &Config,
    addresses: Vec<SocketAddr>,
    gossip: SocketAddr,
    seeds: Vec<Member>,
) -> anyhow::Result<Setup> {
    let profile = Profile {
        is_target: config.replication.target && !config.node.ephemeral,
        is_ephemeral: config.node.ephemeral,
        name: config.node_name(),
        zone: config.node.zone.clone(),
        addresses,
        gossip,
        address_resolver: None,
        fabrics: config.fabrics_with_device().map(|fabric| fabric.to_string()).collect(),
        seeds,
    };
    let paths = config.paths();
    let incoming_dir =
        |dir: &PathBuf| if *dir == paths.store_dir() { paths.incoming_dir() } else { dir.join("incoming") };
    Ok(Setup {
        incoming_dirs: config.content_dirs().iter().map(incoming_dir).collect(),
        data_dir: config.paths().data_dir().to_owned(),
        profile,
        hub: velo_endpoints::hub::upstream_url(&config.hub, config.hub.listen)?,
        early_ranges: config.origin.early_ranges,
        hub_config: config.hub.clone(),
        oci: config.oci.clone(),
        names: velo_config::Names {
            voter: config.names.voter && !config.node.ephemeral,
            ..config.names.clone()
        },
        copies_kept_versions: config.replication.kept_versions,
        repair_after: Duration::from_secs(config.replication.repair_after_s),
        repositories: config.repositories.clone(),
        audit: config.audit,
        builds: config.builds,
        allows_anonymous: config.http.anonymous,
    })
}

/// Saves pending changes, and tells the other members that this node stops.
pub(crate) async fn prepare_stop(services: &Services) {
    services.leaving.before_stop().await;
    services.uploads.publish_own(SHUTDOWN_GRACE * 2).await;
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, services.access.authors.flush()).await;
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, services.builds.store_changes()).await;
    services.names.resign().await;
    let announce_departure = async {
        services.cluster.announce_stop().await;
        services.directory.save_timestamp().await;
        if let Some(gossip) = services.cluster.gossip.get() {
            gossip.leave().await;
        }
    };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, announce_departure).await;
}

/// Counts the failure that ended the previous process, whose metrics and problem reports ended with it.
fn report_earlier_failure(paths: &Paths, health: &Health) {
    let path = paths.run_dir().join(FAILED_TASK_FILE);
    // A full disk leaves the file empty.
    if let Ok(name) = std::fs::read_to_string(&path)
        && !name.is_empty()
    {
        health.record_failure(&name);
    }
    let _ = std::fs::remove_file(path);
}

/// Locks the data directory against other velo-control processes until the returned file is closed.
fn lock_data_dir(paths: &Paths) -> anyhow::Result<File> {
    use rustix::fs::{FlockOperation, flock};
    let path = paths.run_dir().join("control.lock");
    let context = || format!("cannot use {}", path.display());
    let mut options = File::options();
    let mut file =
        options.read(true).write(true).create(true).truncate(false).open(&path).with_context(context)?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        let mut pid = String::new();
        let _ = (&file).take(16).read_to_string(&mut pid);
        anyhow::bail!(
            "{} is in use by velo-control, process {}: stop that one, or choose another data directory",
            paths.data_dir().display(),
            pid.trim()
        );
    }
    // An emptied file might not get its block back from a full disk.
    let line = format!("{}\n", std::process::id());
    file.write_all(line.as_bytes()).and_then(|()| file.set_len(line.len() as u64)).with_context(context)?;
    Ok(file)
}

/// Waits until velod responds, and returns its listen addresses.
async fn wait_for_velod(
    socket: &Socket,
    ready_file: &Path,
    local_node: NodeId,
) -> anyhow::Result<Vec<SocketAddr>> {
    let mut has_logged = false;
    let started = Instant::now();
    loop {
        match socket.hello().await {
            Ok(node) if node != local_node => {
                anyhow::bail!(
                    "velod runs as node {node}, but this data directory belongs to node {local_node}"
                );
            }
            Ok(_) => {
                if let Some(addresses) = address::listen_addresses(ready_file, local_node) {
                    return Ok(addresses);
                }
            }
            Err(VelodError::Refused(error)) => return Err(error.into()),
            Err(error) if !has_logged && started.elapsed() > VELOD_LOG_DELAY => {
                has_logged = true;
                tracing::info!(%error, "waiting for velod");
            }
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Notifies systemd's watchdog, if enabled, while tasks run and the main locks can be taken. Never returns.
async fn notify_watchdog(services: &Services) {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        drop(services.cluster.roster());
        drop(services.names.refs());
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        tokio::time::sleep(timeout / 3).await;
    }
}

/// Reads the member list that this node received when it joined.
pub(crate) fn read_seeds(paths: &Paths) -> Vec<Member> {
    let path = paths.identity_dir().join(SEEDS_FILE);
    let Ok(bytes) = std::fs::read(&path) else { return Vec::new() };
    postcard::from_bytes(&bytes).unwrap_or_else(|error| {
        tracing::warn!(%error, path = %path.display(), "cannot read the member list that was received when joining");
        Vec::new()
    })
}

fn write_run_file(path: &std::path::Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    run_file::write(path, bytes, mode).with_context(|| format!("cannot write {}", path.display()))
}

/// Generates the API token for this run, and writes it to `run/token`.
fn write_token(paths: &Paths) -> anyhow::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| anyhow::anyhow!("cannot generate random bytes: {error}"))?;
    let token = hex::encode(bytes);
    write_run_file(&paths.http_token(), token.as_bytes(), 0o640)?;
    Ok(token)
}

/// Periodically returns free memory to the system. The allocator would keep each thread's peak usage.
async fn trim_memory_loop() {
    loop {
        tokio::time::sleep(Duration::from_secs(20)).await;
        velo_files::memory::trim_heap();
    }
}
