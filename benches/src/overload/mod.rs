//! One team's download over TLS, alone and while another team overloads the node.

mod cgroup;

use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::content::random_file;
use velo_tests::{Cluster, Settings, velo_executable};

use self::cgroup::Cgroup;
use crate::nodes::{pids, put, text};
use crate::report::{Report, Thresholds};
use crate::timing::median;

const LIMIT_BYTES: u64 = 512 << 20;
const CLIENTS: &str = "2000";
/// The size of each team's model.
const MODEL_BYTES: u64 = 1 << 30;

struct Clients(Child);

impl Drop for Clients {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn peak_mebibytes(pid: i32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes: f64 = status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes / 1024.0)
}

pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let cgroup =
        Cgroup::with_limit(LIMIT_BYTES).context("cannot create a memory cgroup: run this as root")?;
    let scratch = tempfile::tempdir()?;
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let [pem, model] = ["node.pem", "model"].map(|name| scratch.path().join(name));
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(&pem, identity.cert.pem() + &identity.signing_key.serialize_pem())?;
    let mut cluster = Cluster::start_with(
        1,
        &Settings { extra: format!("certificate = \"{}\"\n", text(&pem)?), ..Settings::default() },
    );
    let node = &mut cluster.nodes[0];
    node.stop();
    node.wrapped(&["sh", "-c", "echo $$ > \"$0\" && exec \"$@\"", text(&cgroup.processes())?]);
    node.up(&[]);
    for (seed, team) in [(1, "quiet"), (2, "greedy")] {
        random_file(&model, seed, MODEL_BYTES);
        put(node, &model, &["--name", team])?;
    }
    let [quiet, greedy] =
        ["quiet", "greedy"].map(|team| node.ok(&["token", "create", team, "--write", team]));
    let address = node.http().context("the node has no API")?;
    let get = |_| {
        let dest = memory.path().join("copy");
        let mut command = Command::new(velo_executable());
        command.env("VELO_ACCESS_TOKEN", &quiet).env("VELO_CA_FILE", &pem);
        let started = Instant::now();
        let output = command.args(["--server", &address.to_string(), "get", "quiet"]).arg(&dest).output()?;
        let rate = MODEL_BYTES as f64 / 1e9 / started.elapsed().as_secs_f64();
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(std::fs::remove_file(dest).map(|()| rate)?)
    };
    let rate = || (0..if quick { 3 } else { 5 }).map(get).collect::<anyhow::Result<_>>().map(median);
    let alone = rate()?;

    let mut python = Command::new("python3");
    python.args([
        "-c",
        include_str!("clients.py"),
        &address.port().to_string(),
        text(&pem)?,
        CLIENTS,
        "greedy",
    ]);
    let mut clients = Clients(python.env("VELO_ACCESS_TOKEN", greedy.trim()).spawn()?);
    // The buffers of the slow uploads take a minute to fill.
    std::thread::sleep(Duration::from_secs(if quick { 20 } else { 80 }));
    let loaded = rate()?;
    ensure!(clients.0.try_wait()?.is_none(), "the slow clients have failed");
    let thresholds = Thresholds { floor: Some(0.4), goal: Some(0.8) };
    report.ratio(
        "velo get beside 2,000 slow clients",
        (loaded, "GB/s"),
        format!("alone {alone:.2} GB/s"),
        loaded / alone,
        thresholds,
    );
    report.info("requests with the status 429", node.metric("velo_control_http_throttled_total") as f64, "");
    let started = Instant::now();
    node.ok(&["token", "revoke", "greedy"]);
    report.info("velo token revoke", started.elapsed().as_secs_f64(), "s");
    report.info(
        "peak memory of both daemons",
        pids(&cluster.nodes).into_iter().filter_map(peak_mebibytes).sum(),
        "MiB",
    );
    report.at_most("killed processes", cgroup.kills()?, "", 0.0, 0.0);
    report.note("The destination is a tmpfs. The node and all clients share the processors.");
    Ok(())
}
