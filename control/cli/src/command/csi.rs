//! `velo csi`: mounts content in pods of Kubernetes.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_csi::{Driver, NAME, PERSISTENT_NAME};
use velo_kubernetes::volumes::processes::{self, Launcher};
use velo_kubernetes::volumes::records::Records;
use velo_kubernetes::volumes::{Mounts, Policy};

/// Interval between checks of the sockets, the log and the child processes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Mount content in pods, as a driver of Kubernetes' Container Storage Interface
///
/// A pod names its content in an inline volume of the driver csi.velo, or in a PersistentVolume of
/// pv.csi.velo. The Helm chart starts this command on each host if `csi.enabled` is set.
#[derive(Debug, clap::Args)]
pub struct Csi {
    /// Socket on which the driver accepts calls from kubelet. Its directory keeps the state of the volumes
    #[arg(long, value_name = "SOCKET", default_value = "/var/lib/kubelet/plugins/csi.velo/csi.sock")]
    endpoint: PathBuf,
    /// The directory where kubelet looks for drivers
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet/plugins_registry")]
    registry: PathBuf,
    /// The host's /sys/fs/cgroup. Volumes are then served from the cgroup velo-mounts, and outlive a container
    /// that shares the host's PID namespace
    #[arg(long, value_name = "DIR")]
    cgroup_root: Option<PathBuf>,
    #[command(flatten)]
    policy: Policy,
}

impl Csi {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        velo_config::logging::start("velo-csi", &node.config.log).map_err(anyhow::Error::msg)?;
        let endpoint = std::path::absolute(&self.endpoint)?;
        let registry = std::path::absolute(&self.registry)?;
        let context = || format!("cannot keep the state of volumes beside {}", endpoint.display());
        let records = Records::open(endpoint.with_extension("volumes")).with_context(context)?;
        records.prune().with_context(context)?;
        let launcher = Launcher::new(node, &endpoint.with_extension("mounts.log"), self.cgroup_root.clone());
        let launcher = Arc::new(launcher.with_context(context)?);
        let mounts = Mounts::new(node, self.policy.clone(), records.clone(), Arc::clone(&launcher));
        let interrupt = Interrupt::catch()?;
        let mut sockets = Vec::new();
        for (name, path) in [(PERSISTENT_NAME, endpoint.with_extension("pv")), (NAME, endpoint.clone())] {
            let driver =
                Arc::new(Driver::new(mounts.clone(), node.config.node_name(), path.clone()).named(name));
            sockets.push(Socket::listen(&driver, &path)?);
            sockets.push(Socket::listen(&driver, &registry.join(format!("{name}-reg.sock")))?);
        }
        if self.policy.unmount_only {
            while interrupt.sleep(POLL_INTERVAL)
                && sockets.iter().all(Socket::is_bound)
                && records.prune()? > 0
            {}
            // Let the last response reach kubelet.
            interrupt.sleep(POLL_INTERVAL);
            return Ok(());
        }
        tracing::info!(endpoint = %endpoint.display(), "pods can mount content");
        while interrupt.sleep(POLL_INTERVAL) {
            processes::reap();
            let _ = launcher.relay_log();
            // The predecessor of a pod that was deleted by force can replace the sockets late.
            for socket in sockets.iter_mut().filter(|socket| !socket.is_bound()) {
                *socket = Socket::listen(&socket.driver, &socket.path)?;
            }
        }
        mounts.cancel_all();
        drop(sockets);
        // Kubelet cannot delete a pod without the driver of its volumes, which may be uninstalled now.
        if self.cgroup_root.is_some() && records.prune()? > 0 {
            let mut command = launcher.command();
            command
                .args(["csi", "--unmount-only", "--endpoint"])
                .arg(endpoint)
                .arg("--registry")
                .arg(registry);
            command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
            launcher.spawn(command)?;
        }
        Ok(())
    }
}

/// A served socket. Dropping it removes its file, which deregisters the driver.
struct Socket {
    driver: Arc<Driver<Mounts>>,
    path: PathBuf,
    inode: u64,
}

impl Socket {
    fn listen(driver: &Arc<Driver<Mounts>>, path: &Path) -> anyhow::Result<Self> {
        let metadata = velo_csi::serve(Arc::clone(driver), path).and_then(|()| path.metadata());
        let inode = metadata.with_context(|| format!("cannot listen at {}", path.display()))?.ino();
        Ok(Self { driver: Arc::clone(driver), path: path.to_owned(), inode })
    }

    /// Returns whether the path still leads to this process.
    fn is_bound(&self) -> bool {
        self.path.metadata().is_ok_and(|metadata| metadata.ino() == self.inode)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.is_bound() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}
