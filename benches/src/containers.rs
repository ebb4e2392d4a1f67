//! The area `containers`: four skopeo clients pull one image at once from a registry behind a slow link.
//!
//! They pull through a node each, through one nginx cache that they share, and directly.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use velo_tests::Cluster;
use velo_tests::registry::{Registry, random_layer, run_all, skopeo};

use crate::report::{Report, Thresholds};
use crate::tools;

const CLIENTS: usize = 4;
const LINK_BYTES_PER_S: u64 = 50_000_000 / 8;
/// The share of each layer in the image.
const LAYER_PERCENT: [usize; 4] = [60, 25, 10, 5];

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let megabytes = if quick { 40 } else { 200 };
    let name =
        |baseline| format!("{CLIENTS} first pulls of {megabytes} MB over 50 Mbit/s, beside {baseline}");
    let [beside_nginx, beside_direct] = ["nginx", "direct pulls"].map(name);
    if !report.is_selected(&beside_nginx) && !report.is_selected(&beside_direct) {
        return Ok(());
    }
    let Some(registry) = Registry::start() else {
        report.note("docker-registry or skopeo is missing");
        return Ok(());
    };
    let layers =
        LAYER_PERCENT.map(|percent| random_layer(&percent.to_string(), megabytes * 10_000 * percent));
    registry.push_image("app", "v1", "amd64", &layers.each_ref().map(Vec::as_slice));
    let image_bytes: usize = layers.into_iter().map(|layer| layer.len()).sum();
    registry.link.bytes_per_s.store(LINK_BYTES_PER_S, Relaxed);
    // Returns the seconds until the last client is done, and the copies that the registry sent.
    let pull = |image: &dyn Fn(usize) -> String| {
        let scratch = tempfile::tempdir()?;
        let started = Instant::now();
        run_all((0..CLIENTS).map(|client| skopeo(&scratch.path().join(client.to_string()), &image(client))));
        let copies = registry.link.sent_bytes.swap(0, Relaxed) as f64 / image_bytes as f64;
        anyhow::Ok((started.elapsed().as_secs_f64(), copies))
    };

    let cluster = Cluster::start_with(CLIENTS, &registry.settings());
    let (velo, copies) = pull(&|client| registry.at_node(&cluster.nodes[client], "app:v1"))?;
    drop(cluster);
    report.at_most("bytes from the registry", copies, "× the image", 1.02, 1.0);
    let compare = |report: &mut Report, name: &str, address: std::net::SocketAddr, thresholds| {
        let (seconds, copies) = pull(&|_| format!("{address}/app:v1"))?;
        let against = format!("{seconds:.1} s, {copies:.2} × the image from the registry");
        report.ratio(name, (velo, "s"), against, seconds / velo, thresholds);
        anyhow::Ok(())
    };
    if report.is_selected(&beside_nginx) {
        let scratch = tempfile::tempdir()?;
        let address = tools::free_address()?;
        // The default lock of 5 s would let all clients through to the registry.
        let cache = format!(
            "proxy_cache_path {}/cache keys_zone=layers:1m; server {{ listen {address}; location / {{ \
             proxy_pass http://{}; proxy_cache layers; proxy_cache_lock on; proxy_cache_lock_timeout 1h; \
             proxy_cache_lock_age 1h; }} }}",
            scratch.path().display(),
            registry.address,
        );
        let _nginx = tools::nginx_with(scratch.path(), scratch.path(), false, &cache)?;
        compare(report, &beside_nginx, address, Thresholds::NONE)?;
    }
    if report.is_selected(&beside_direct) {
        compare(report, &beside_direct, registry.address, Thresholds::new(2.5, 3.3))?;
    }
    Ok(())
}
