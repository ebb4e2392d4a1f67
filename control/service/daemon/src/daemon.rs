//! The daemon: waits for velod, opens the services, starts their tasks and listeners, and stops them cleanly.
//!
//! On a clean stop the node publishes a member record that marks it as having left, and stops gossiping.
//! After a crash its record stays unchanged, and gossip reports it as down.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use sd_notify::NotifyState;
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use velo_api::ControlJson;
use velo_authority::identity::Identity;
use velo_config::{Config, Paths, Reload, run_file};
use velo_core::cluster::Profile;
use velo_core::cluster::address::{self, AddressResolver};
use velo_core::cluster::finder::DuplicateProber;
use velo_core::cluster::gossip::Gossip;
use velo_core::names::RESIGN_TIMEOUT;
use velo_core::peer_requests::serve_loop;
use velo_core::sync::rejoin::rejoin_loop;
use velo_core::transfers::cache::Cache;
use velo_core::transfers::origin::Origin;
use velo_core::velod::{Socket, Velod, VelodError};
use velo_core::{Core, Setup};
use velo_http_server::HostNames;
use velo_object::NodeId;
use velo_origin_client::ObjectStores;
use velo_peers::membership::GossipOptions;
use velo_socket::Member;
use velo_socket::join::SEEDS_FILE;

use crate::http::{self, Addresses};
use crate::ports::{EndpointAddresses, open_endpoints};
use crate::services::Services;

/// Delay before a missing velod is logged. Both daemons start at the same time.
const VELOD_LOG_DELAY: Duration = Duration::from_secs(3);
/// File in `run/` with the error that ended velo-control, for `velo status`.
const ERROR_FILE: &str = "control.error";
/// Time that open requests get to finish after a stop signal.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Capacity of the queue for gossip messages about popular content.
const HINT_QUEUE_CAPACITY: usize = 1024;

/// Runs velo-control until SIGTERM or SIGINT. Before it reports readiness, `on_start` gets the function that applies a
/// changed configuration.
///
/// # Errors
/// The node has no identity, a port is in use, or the configuration is invalid.
pub fn run(config: Config, on_start: impl FnOnce(Reload)) -> anyhow::Result<()> {
    velo_config::logging::start("velo-control", &config.log).map_err(anyhow::Error::msg)?;
    let workers = velo_runtime::host::runtime_workers();
    velo_files::memory::limit_heap_retention(workers);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(velo_runtime::host::scaled(32))
        .thread_name("control")
        .enable_all()
        .build()?;
    let error_file = config.paths().run_dir().join(ERROR_FILE);
    let result = runtime.block_on(serve_until_signal(config, on_start));
    runtime.shutdown_timeout(Duration::from_secs(1));
    let _ = match &result {
        Ok(()) => std::fs::remove_file(error_file),
        Err(error) => std::fs::write(error_file, format!("{error:#}\n")),
    };
    result
}

async fn serve_until_signal(config: Config, on_start: impl FnOnce(Reload)) -> anyhow::Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (stop, stopped) = watch::channel(false);
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        let _ = stop.send(true);
    });
    let mut stopping = stopped.clone();
    tokio::select! {
        result = serve(config, stopped, on_start) => result,
        // Startup does not watch the stop signal at every step.
        () = async { let _ = stopping.wait_for(|&stop| stop).await; tokio::time::sleep(RESIGN_TIMEOUT + SHUTDOWN_GRACE * 5).await } => Ok(()),
    }
}

async fn serve(
    config: Config,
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
    let stores = ObjectStores::new(config.origin.clone()).with_own_endpoint(config.s3.listen);
    let cache = Cache::open(&config.cache)?;
    let origin = config.origin_url().map(|url| Origin::open(url, &stores)).transpose()?;

    let socket = Socket::new(&paths.socket());
    let (mut stop, ready) = (stopped.clone(), paths.velod_ready());
    let velod_addresses = tokio::select! {
        velod_addresses = wait_for_velod(&socket, &ready, identity.node) => velod_addresses?,
        _ = stop.wait_for(|&stop| stop) => return Ok(()),
    };
    let velod = Velod::new(socket);
    let _lock = lock_data_dir(&data_paths)?;
    let limit = Arc::clone(&stores.limit);
    on_start(Box::new(move |config| limit.configure(&config.origin)));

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
    let profile = Profile {
        is_target: config.replication.target && !config.node.ephemeral,
        is_ephemeral: config.node.ephemeral,
        name: config.node_name(),
        zone: config.node.zone.clone(),
        addresses: advertised.addresses,
        gossip: advertised.gossip,
        address_resolver: Some(address_resolver),
        fabrics: config.fabrics_with_device().map(|fabric| fabric.to_string()).collect(),
        seeds,
    };
    let setup = Setup {
        data_dir: data_dir.clone(),
        profile,
        hub: velo_endpoints::hub::upstream_url(&config.hub, config.hub.listen)?,
        early_ranges: config.origin.early_ranges,
        hub_config: config.hub.clone(),
        oci: config.oci.clone(),
        names: velo_config::Names {
            voter: config.names.voter && !config.node.ephemeral,
            ..config.names.clone()
        },
        repair_after: Duration::from_secs(config.replication.repair_after_s),
        repositories: config.repositories.clone(),
        audit: config.audit,
        builds: config.builds,
        allows_anonymous: config.http.anonymous,
    };
    let core = Core::open(setup.clone(), velod, origin, cache.clone()).await?;
    let services = Services::open(core, setup, cache, stores).await?;
    let random_error = |error| anyhow::anyhow!("cannot generate random bytes: {error}");
    let duplicate_prober =
        DuplicateProber::new(services.cluster.identity.load_full(), services.cluster.profile.gossip, started);
    let duplicate_prober = Arc::new(duplicate_prober.map_err(random_error)?);
    services.cluster.check_for_older_duplicate(Arc::clone(&duplicate_prober)).await?;
    services.cluster.publish_own_record(false, true).await;

    let options = GossipOptions {
        node: services.node,
        cluster: services.cluster.id,
        generation: services.cluster.started_ms,
        advertised: services.cluster.profile.gossip,
        keyring: Arc::clone(&services.cluster.keyring),
    };
    let (gossip, events) =
        Gossip::start(gossip_socket, options, services.cluster.peers(), Some(duplicate_prober))
            .map_err(random_error)?;
    let revoked = services.cluster.revocations().nodes();
    gossip.block(revoked).await;
    let member_ids = services.cluster.roster().iter().map(|entry| entry.member.node()).collect();
    gossip.mark_verified(member_ids);
    let _ = services.cluster.gossip.set(gossip.clone());
    // The preferred network must be known before the first dial, because sessions stay on theirs.
    services.cluster.refresh_addresses().await;
    let (hint_sender, hint_receiver) = mpsc::channel(HINT_QUEUE_CAPACITY);
    tokio::spawn(Arc::clone(&services.cluster).gossip_loop(events, hint_sender));
    tokio::spawn(Arc::clone(&services.directory).gossiped_holdings_loop(hint_receiver));
    let changes_guard = services.names.pause_changes().await;
    let (ready_sender, peer_service_ready) = tokio::sync::oneshot::channel();
    tokio::spawn(serve_loop(Arc::clone(&services) as _, ready_sender));
    tokio::spawn(Arc::clone(&services.cluster).push_members_loop());
    let uploads_task = Arc::clone(&services.uploads).background_task();
    let (sync, names) = (Arc::clone(&services.sync), Arc::clone(&services.names));
    let access = Arc::clone(&services.access);
    access.tokens.suspend();
    tokio::spawn(async move {
        // Sync before accepting changes. Otherwise a node that was restored from a backup would reuse version
        // numbers of its names, and the existing records would override its changes.
        sync.catch_up_after_start().await;
        tokio::spawn(uploads_task);
        tokio::spawn(names.maintenance_loop(changes_guard));
        tokio::join!(access.tokens.catch_up(), access.authors.flush_loop(), sync.sync_loop());
    });
    tokio::spawn(Arc::clone(&services.admission).renewal_loop());
    tokio::spawn(Arc::clone(&services.admission).authority_maintenance_loop());
    tokio::spawn(Arc::clone(&services.cluster).refresh_record_loop());
    tokio::spawn(Arc::clone(&services.cluster).refresh_addresses_loop());
    tokio::spawn(Arc::clone(&services.directory).directory_loop());
    tokio::spawn(Arc::clone(&services.replication).replication_loop());
    tokio::spawn(Arc::clone(&services.rollouts).rollout_loop());
    tokio::spawn(Arc::clone(&services.retention).retention_loop());
    tokio::spawn(Arc::clone(&services.replication).refill_loop());
    tokio::spawn(Arc::clone(&services.replication).publish_loop());
    tokio::spawn(Arc::clone(&services.repositories).repositories_loop());
    tokio::spawn(Arc::clone(&services.transfers).check_origin());
    tokio::spawn(Arc::clone(&services.imports.limit_share).limit_loop());
    tokio::spawn(Arc::clone(&services).expiry_loop());
    tokio::spawn(Arc::clone(&services.builds).maintenance_loop());
    tokio::spawn(trim_memory_loop());
    if let Some(cache) = &services.transfers.cache {
        tokio::spawn(Arc::clone(cache).check_loop());
    }
    tokio::spawn(Arc::clone(&services.live).live_loop());

    let EndpointAddresses { hub, oci, s3, git, packages, builds } =
        open_endpoints(&services, &config, tls.as_ref(), &stopped).await?;
    let token = write_token(&data_paths)?;
    let addresses = Addresses { http: http_address, gossip: gossip_address };
    let router = http::router(Arc::clone(&services), &token, addresses, host_names);
    if let Err(error) = velo_http_server::serve_unix(&paths.api_socket(), router.clone()) {
        tracing::warn!(%error, "cannot create run/api.sock; Git hooks use the TCP port of the API");
    }
    let mut stop_http = stopped.clone();
    let api_server = tokio::spawn(velo_http_server::serve(
        listener,
        router,
        tls,
        velo_http_server::STALL_TIMEOUT,
        async move {
            let _ = stop_http.wait_for(|&stop| stop).await;
        },
    ));

    // Other nodes may connect as soon as readiness is reported, so peer requests must be served first.
    let mut stop = stopped.clone();
    tokio::select! {
        _ = peer_service_ready => {}
        _ = stop.wait_for(|&stop| stop) => return Ok(()),
    }
    tokio::spawn(rejoin_loop(Arc::clone(&services.sync)));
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
    services.uploads.publish_own(SHUTDOWN_GRACE * 2).await;
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, services.access.authors.flush()).await;
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, services.builds.store_changes()).await;
    services.names.resign().await;
    let announce_departure = async {
        services.cluster.publish_own_record(true, true).await;
        services.directory.save_timestamp().await;
        gossip.leave().await;
    };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, announce_departure).await;
    // Event streams and long downloads must not delay the exit.
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, api_server).await;
    Ok(())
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
    let (mut has_logged, started) = (false, Instant::now());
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
fn read_seeds(paths: &Paths) -> Vec<Member> {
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
