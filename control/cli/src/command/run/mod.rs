//! `velo run`: a command in a sandbox over shared content.

mod content;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use velo_config::Bytes;
use velo_context::exit::{self, Failure, Reported};
use velo_context::node::Node;
use velo_env::Runtime;
use velo_object::ObjectKind;
use velo_peers::refs::RefName;
use velo_sandbox::{Access, Limits, Mount, Tenant};

use self::content::Content;
use crate::environments::PoolOption;

/// The beginnings of the names in `/dev` that the GPUs of NVIDIA, AMD and Intel have.
const GPU_DEVICES: [&str; 3] = ["nvidia", "kfd", "dri"];
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const INHERITED_VARIABLES: [&str; 4] = ["TERM", "COLORTERM", "LANG", "TZ"];

/// Run a command in a sandbox, with private writes over shared environments, images and weights
///
/// The exit status is that of the command. The sandbox shares the host's kernel: it is not a virtual machine.
#[derive(Debug, clap::Args)]
pub struct Run {
    /// Project or venv. The command starts in it, with its programs in PATH
    #[arg(long, value_name = "DIR")]
    env: Option<PathBuf>,
    /// Also show the project at this absolute path, and start there, so that builds have equal paths in all checkouts
    #[arg(long, value_name = "PATH", requires = "env")]
    at: Option<PathBuf>,
    /// Root file system: an id, a name or oci://IMAGE [default: the host's /usr, read-only]
    #[arg(long, value_name = "NAME")]
    rootfs: Option<String>,
    /// Show content at an absolute path. NAME can also be an id or a URL
    #[arg(long, value_name = "NAME:PATH", value_parser = mount)]
    mount: Vec<(String, String)>,
    /// Copy the content of --mount into the pool before the start, instead of reading it while it arrives
    #[arg(long)]
    copy: bool,
    /// Pass on a device or a directory of devices, or all GPUs with `gpu`
    #[arg(long, value_name = "PATH|gpu")]
    device: Vec<PathBuf>,
    /// Store the private writes under this name when the command ends, also after a failure
    #[arg(long, value_name = "NAME")]
    save: Option<RefName>,
    /// Start with the private writes that --save has stored
    #[arg(long, value_name = "NAME")]
    restore: Option<String>,
    /// Pass a blob as an immutable descriptor, whose number is in this environment variable
    #[arg(long, value_name = "NAME:VARIABLE", value_parser = pair)]
    blob: Vec<(String, String)>,
    /// Share a directory of the host for writing, for example for results
    #[arg(long, value_name = "DIR:PATH", value_parser = mount)]
    volume: Vec<(String, String)>,
    /// Set an environment variable, or pass it on
    #[arg(long, value_name = "NAME[=VALUE]")]
    setenv: Vec<String>,
    /// Working directory [default: that of --env, or /]
    #[arg(long, value_name = "PATH")]
    workdir: Option<PathBuf>,
    /// Limit for memory, including private writes, such as 8G
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<u64>,
    /// Limit for processor time, such as 2 or 0.5 processors
    #[arg(long, value_name = "NUMBER", value_parser = cpus)]
    cpus: Option<f64>,
    /// Limit for processes and threads, of which the sandbox takes two
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(3..))]
    pids: Option<u32>,
    /// Limit for private writes, including /tmp and /dev/shm. They are kept in memory
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = size)]
    scratch: u64,
    /// Directory of cgroup v2 below which the limits are set [default: the nearest that allows it]
    #[arg(long, value_name = "DIR")]
    cgroup: Option<PathBuf>,
    /// Network
    #[arg(long, value_enum, default_value = "none")]
    net: Network,
    /// Hash the content in the pool before the start
    #[arg(long)]
    checksum: bool,
    #[command(flatten)]
    pool: PoolOption,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Network {
    /// Only a private loopback device
    None,
    /// The host's network, including its local ports
    Host,
}

/// Splits at the last colon, because ids, tags and URLs contain colons too.
fn pair(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.rsplit_once(':').filter(|(left, right)| !left.is_empty() && !right.is_empty());
    parts
        .map(|(left, right)| (left.into(), right.into()))
        .ok_or("expected two parts with a colon between them")
}

/// Without this check, a missing path would turn the tag into the path and fetch other content.
fn mount(text: &str) -> Result<(String, String), &'static str> {
    let parts = pair(text).ok().filter(|(_, path)| path.starts_with('/') && !path.starts_with("//"));
    parts.ok_or("expected a colon and an absolute path at the end, such as :/data")
}

fn size(text: &str) -> Result<u64, String> {
    let Bytes(bytes) = text.parse().map_err(|error: velo_config::QuantityError| error.to_string())?;
    if bytes < 1_000_000 { Err("the minimum is 1M".into()) } else { Ok(bytes) }
}

fn cpus(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|cpus| (0.01..=100_000.0).contains(cpus))
        .ok_or("expected a number from 0.01 to 100000")
}

impl Run {
    pub fn run(self, node: &Node) -> Result<()> {
        let save = self.save.clone();
        let pool = self.pool.clone();
        // The writes would be lost if the node were found missing only at the end.
        save.as_ref().map(|_| node.velod()).transpose()?;
        let mut content = Content::new(node, pool.open()?, self.checksum);
        let tenant = self.into_tenant(node, &mut content)?;
        // An open pool would block `velo env prune`.
        let held = content.close_pool();
        held.warn_of_other_bases(node, &tenant);
        let mut end = velo_sandbox::run(&tenant, || held.hide_mounts())?;
        let bases = held.bases.clone();
        drop(held);
        if end.out_of_memory {
            node.output.warn("a process of the tenant was killed for lack of memory: raise --memory");
        }
        if let Some((name, writes)) = save.zip(end.writes.take()) {
            content::save(node, &pool.open()?, &writes, &bases, &name)
                .with_context(|| format!("cannot save the writes as {name}"))?;
        }
        end.repeat_interrupt();
        if end.status == exit::DONE { Ok(()) } else { Err(Reported(end.status).into()) }
    }

    fn into_tenant(self, node: &Node, content: &mut Content<'_>) -> Result<Tenant> {
        let mut tenant = Tenant {
            command: self.command,
            variables: vec![("PATH".into(), SYSTEM_PATH.into()), ("HOME".into(), "/tmp".into())],
            workdir: "/".into(),
            root: self.rootfs.map(|name| content.unpack_root(&name)).transpose()?,
            devices: self.device.iter().map(|path| devices(path)).collect::<Result<Vec<_>>>()?.concat(),
            restore: self.restore.map(|name| content.unpack(&name, ObjectKind::Tree)).transpose()?,
            keeps_writes: self.save.is_some(),
            host_network: self.net == Network::Host,
            scratch_bytes: self.scratch,
            limits: Limits {
                memory_bytes: self.memory,
                cpus: self.cpus,
                pids: self.pids,
                parent: self.cgroup,
            },
            mount_point: content.pool.mount_point(),
            ..Tenant::default()
        };
        for (name, dest) in self.mount {
            let source = content.mount(&name, dest.as_ref(), self.copy)?;
            let access = if source.is_dir() { Access::Overlay } else { Access::ReadOnly };
            tenant.mounts.push(Mount { source, dest: dest.into(), access });
        }
        for (dir, dest) in self.volume {
            tenant.mounts.push(Mount {
                source: host_path(dir.as_ref())?,
                dest: dest.into(),
                access: Access::Shared,
            });
        }
        if let Some(dir) = self.env {
            add_environment(node, &mut tenant, host_path(&dir)?, self.at)?;
        }
        tenant.workdir.extend(self.workdir);
        for (name, variable) in self.blob {
            tenant.descriptors.push((content.unpack(&name, ObjectKind::Blob)?, variable));
        }
        for setting in INHERITED_VARIABLES.into_iter().chain(self.setenv.iter().map(String::as_str)) {
            tenant.variables.extend(match setting.split_once('=') {
                Some((name, value)) => Some((name.into(), value.into())),
                None => std::env::var_os(setting).map(|value| (setting.into(), value)),
            });
        }
        Ok(tenant)
    }
}

fn host_path(path: &Path) -> Result<PathBuf> {
    path.canonicalize().with_context(|| format!("cannot open {}", path.display()))
}

/// Returns the paths for one `--device`.
fn devices(path: &Path) -> Result<Vec<PathBuf>> {
    let paths = if path == Path::new("gpu") {
        let entries = Path::new("/dev").read_dir()?.flatten();
        let is_gpu = |name: OsString| {
            GPU_DEVICES.iter().any(|start| name.as_encoded_bytes().starts_with(start.as_bytes()))
        };
        entries.filter(|entry| is_gpu(entry.file_name())).map(|entry| entry.path()).collect()
    } else {
        vec![host_path(path)?]
    };
    match paths.first() {
        None => {
            Err(Failure::not_found("this host has no GPU in /dev: load its driver, or leave out --device"))
        }
        Some(path) if !path.starts_with("/dev") || path == Path::new("/dev") => {
            Err(Failure::usage(format!("{} is not below /dev: --volume shares other paths", path.display())))
        }
        Some(_) => Ok(paths),
    }
}

/// The project keeps its path, which editable installs contain. The other mounts must be known.
fn add_environment(
    node: &Node,
    tenant: &mut Tenant,
    dir: PathBuf,
    second_path: Option<PathBuf>,
) -> Result<()> {
    let Runtime { venv, search_path, interpreter_dirs, mut references, unsynced, outer_project } =
        Runtime::of(&dir)?;
    if let Some(file) = unsynced {
        node.output.warn(format!("the project has {file}, but not its packages: run `velo env sync`"));
    }
    if let Some(project) = outer_project {
        let project = project.display();
        let dir = dir.display();
        node.output.warn(format!(
            "the tenant gets only {dir}, without the packages of the project above it: for those, pass `--env {project} --workdir {dir}`"
        ));
    }
    references.retain(|path| !tenant.mounts.iter().any(|mount| path.starts_with(&mount.dest)));
    for path in references {
        if path.parent().is_none() || std::env::home_dir().is_some_and(|home| home.starts_with(&path)) {
            let path = path.display();
            return Err(Failure::usage(format!(
                "the environment refers to all of {path}: pass `--volume {path}:{path}` to share that"
            )));
        }
        let access = if path.is_dir() { Access::Overlay } else { Access::ReadOnly };
        tenant.mounts.push(Mount { source: path.clone(), dest: path, access });
    }
    let path = std::env::join_paths(search_path.into_iter().chain(std::env::split_paths(SYSTEM_PATH)))?;
    tenant.variables.push(("PATH".into(), path));
    tenant.variables.extend(venv.map(|venv| ("VIRTUAL_ENV".into(), venv.into())));
    for (source, dest) in interpreter_dirs {
        tenant.mounts.push(Mount { source, dest, access: Access::ReadOnly });
    }
    // Of two mounts with one path, the later one wins, and that is the user's.
    tenant.mounts.insert(0, Mount { source: dir.clone(), dest: dir.clone(), access: Access::Overlay });
    tenant.workdir = second_path.clone().unwrap_or_else(|| dir.clone());
    tenant.project = Some((dir, second_path));
    Ok(())
}
