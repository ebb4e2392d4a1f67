//! Life cycle of a mount: mounting, takeover by a successor, and unmounting.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use fuser::{InitFlags, MountOption, Session, SessionACL, SessionUnmounter};
use nix::errno::Errno;
use velo_object::{ObjectId, ObjectKind, TreeError};

use crate::background::Background;
use crate::data_source::DataSource;
use crate::drop_behind::READ_AHEAD_KIB;
use crate::filesystem::{Passthrough, TreeFilesystem};
use crate::handover::{HandoverState, KernelInit};
use crate::listing::Listing;
use crate::overlay::{Changes, Overlay};
use crate::reads::Reads;
use crate::stale::remove_stale;
use crate::{Control, MountError, Options, RemoteFiles, Subject};

/// Minimum and maximum number of FUSE threads.
const THREADS: [usize; 2] = [2, 8];
/// Time for which an unmount waits for programs to close their files.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// File system type of overlayfs in `statfs`.
const OVERLAYFS: u32 = 0x794C_7630;

/// A served mount. Removed on drop.
pub struct Mounted {
    path: PathBuf,
    /// Must be unmounted first.
    overlay: Option<Overlay>,
    session: Option<JoinHandle<io::Result<()>>>,
    /// `None` if the mount was inherited from a predecessor.
    unmounter: Option<SessionUnmounter>,
    handover: Option<HandoverState>,
    reads: Reads,
    /// Must be dropped after the session.
    background: Option<Background>,
}

/// Mounts `subject` at `path`. `socket` and `store` are the paths of velod's socket and store.
///
/// # Errors
/// [`MountError`].
pub fn mount(
    path: &Path,
    subject: Subject,
    (socket, store): (&Path, &Path),
    control: Arc<dyn Control>,
    options: &Options,
) -> Result<Mounted, MountError> {
    if !Path::new("/dev/fuse").exists() {
        return Err(MountError::NoFuse);
    }
    remove_stale(path)?;
    let content = ListedContent::of(path, subject, options)?;
    let id = content.id;
    let changes = options.changes.as_ref().map(|changes| Changes::open(changes, id)).transpose()?;
    let time = default_time(id);
    let service = MountParts::new(content, (socket, store), control, options, (time, None))?;
    let kernel = service.filesystem.kernel();
    let notifier = service.filesystem.notifier();
    let open_table = service.open_table;
    let is_root = rustix::process::geteuid().is_root();
    let mut session = Session::new(service.filesystem, path, &config(options, is_root))
        .map_err(|error| mount_error(path.to_owned(), &error))?;
    notifier.get_or_init(|| session.notifier());
    let handover = match changes {
        // A writable mount cannot be handed over, because its overlay is tied to this process.
        Some(_) => None,
        None => {
            let handover =
                handover_state(id, &session, (time, open_table), &kernel).map_err(MountError::Serve)?;
            handover.map(|handover| handover.mounted_at(path))
        }
    };
    let unmounter = session.unmount_callable();
    let mut mounted =
        Mounted::serve(path, session, Some(unmounter), handover, (service.reads, service.source))?;
    raise_read_ahead(path);
    if let Some(changes) = changes {
        mounted.overlay = Some(changes.mount(path, options.exec)?);
    }
    Ok(mounted)
}

/// Takes over the mount of a killed process. Accessing `path` before this returns would deadlock.
///
/// # Errors
/// [`MountError`].
pub fn take_over(
    path: &Path,
    subject: Subject,
    paths: (&Path, &Path),
    control: Arc<dyn Control>,
    options: &Options,
    inherited: &HandoverState,
) -> Result<Mounted, MountError> {
    let content = ListedContent::of(path, subject, options)?;
    let id = content.id;
    let opens = inherited.opens().try_clone().map_err(MountError::Serve)?;
    let time = inherited.default_time();
    let service = MountParts::new(content, paths, control, options, (time, Some(opens)))?;
    let kernel = service.filesystem.kernel();
    let notifier = service.filesystem.notifier();
    let open_table = service.open_table;
    let session = inherited.adopt(service.filesystem, config(options, rustix::process::geteuid().is_root()));
    let session = session.map_err(MountError::Serve)?;
    notifier.get_or_init(|| session.notifier());
    let mut handover =
        handover_state(id, &session, (time, open_table), &kernel).map_err(MountError::Serve)?;
    if let Some(handover) = &mut handover {
        handover.inherit(inherited);
    }
    Mounted::serve(path, session, None, handover, (service.reads, service.source))
}

/// The time of entries that have none in the tree: a second between 2000 and 2017, derived from the id.
///
/// It is equal in all mounts of one content. A constant would hide a new version of equal size from rsync.
fn default_time(id: ObjectId) -> SystemTime {
    const YEAR_2000_S: u64 = 946_684_800;
    let [a, b, c, d, ..] = *id.blob.as_bytes();
    SystemTime::UNIX_EPOCH
        + Duration::from_secs(YEAR_2000_S + u64::from(u32::from_le_bytes([a, b, c, d]) >> 3))
}

/// The content to mount.
struct ListedContent {
    /// Its id, or the key of remote files.
    id: ObjectId,
    listing: Listing,
    remote: Option<Arc<dyn RemoteFiles>>,
}

impl ListedContent {
    fn of(path: &Path, subject: Subject, options: &Options) -> Result<Self, MountError> {
        let (id, listing, remote) = match subject {
            Subject::Tree(id, tree) => (id, Ok(Listing::new(tree, umask(), options.readers)), None),
            Subject::File { name, content } => {
                let id = ObjectId { kind: ObjectKind::Blob, blob: content.blob };
                (id, Listing::of_file(&name, content, umask(), options.readers), None)
            }
            Subject::Remote(files) => {
                let id = ObjectId { kind: ObjectKind::Tree, blob: files.key() };
                (id, Listing::of_files(files.list(), umask(), options.readers), Some(files))
            }
        };
        let invalid_name =
            |error: TreeError| MountError::MountPoint { path: path.to_owned(), reason: error.to_string() };
        Ok(Self { id, listing: listing.map_err(invalid_name)?, remote })
    }
}

/// The parts of a mount before its session starts.
struct MountParts {
    filesystem: TreeFilesystem,
    reads: Reads,
    source: Option<DataSource>,
    open_table: File,
}

impl MountParts {
    fn new(
        ListedContent { id, mut listing, remote }: ListedContent,
        (socket, store): (&Path, &Path),
        control: Arc<dyn Control>,
        options: &Options,
        (time, opens): (SystemTime, Option<File>),
    ) -> Result<Self, MountError> {
        listing.is_group_readable = options.group.is_some();
        let listing = Arc::new(listing);
        // The background tasks need ids.
        let has_ids = remote.is_none();
        let source =
            DataSource::new(id, Arc::clone(&listing), remote, socket.to_owned(), control, options.fetching)
                .map_err(MountError::Serve)?;
        let reads = source.reads.clone();
        let source = has_ids.then_some(source);
        let owner = (
            rustix::process::geteuid().as_raw(),
            options.group.unwrap_or(rustix::process::getegid().as_raw()),
        );
        let depth = if options.passthrough { stack_depth(store) } else { 0 };
        let passthrough = Passthrough::new(depth, opens).map_err(MountError::Serve)?;
        let open_table = passthrough.open_table().map_err(MountError::Serve)?;
        let files = TreeFilesystem::new(listing, reads.clone(), owner, time, passthrough);
        Ok(Self { filesystem: files, reads, source, open_table })
    }
}

/// Returns the state for a successor, or `None` if the kernel cannot resend unanswered requests.
fn handover_state(
    id: ObjectId,
    session: &Session<TreeFilesystem>,
    (time, open_table): (SystemTime, File),
    kernel: &OnceLock<KernelInit>,
) -> io::Result<Option<HandoverState>> {
    let can_resend = |kernel: &&KernelInit| kernel.capabilities & InitFlags::FUSE_HAS_RESEND.bits() != 0;
    let Some(&kernel) = kernel.get().filter(can_resend) else { return Ok(None) };
    let device = session.as_fd().try_clone_to_owned()?;
    Ok(Some(HandoverState::new(id.to_string(), device, open_table, kernel, time)))
}

fn config(options: &Options, is_root: bool) -> fuser::Config {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        MountOption::Subtype("velo".to_owned()),
        MountOption::RO,
        MountOption::DefaultPermissions,
    ];
    if !options.exec {
        config.mount_options.push(MountOption::NoExec);
    }
    // Root's mounts are accessible to all users, subject to file permissions. Other mounts are private.
    config.acl = if is_root { SessionACL::All } else { SessionACL::Owner };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    config.n_threads = Some(cores.clamp(THREADS[0], THREADS[1]));
    config
}

fn mount_error(path: PathBuf, error: &io::Error) -> MountError {
    // `fuser` tries `fusermount3` only after the kernel has denied a direct mount.
    let has_no_helper = error.raw_os_error().is_none() && error.kind() == io::ErrorKind::NotFound;
    if has_no_helper && !rustix::process::geteuid().is_root() {
        return MountError::NoHelper;
    }
    let reason = if has_no_helper { "the kernel does not allow it" } else { &error.to_string() };
    let reason = reason.trim().to_owned();
    match error.raw_os_error() {
        Some(code) if ![Errno::EPERM, Errno::EACCES].map(|errno| errno as i32).contains(&code) => {
            MountError::MountPoint { path, reason }
        }
        _ => MountError::Refused { path, reason },
    }
}

/// Returns the umask of this process.
fn umask() -> u32 {
    let umask = rustix::process::umask(rustix::fs::Mode::empty());
    rustix::process::umask(umask);
    umask.as_raw_mode()
}

/// Returns the stacking depth that passthrough needs. With 1, the mount can itself be a layer of overlayfs. A
/// store on overlayfs needs 2.
fn stack_depth(store: &Path) -> u32 {
    let kind = rustix::fs::statfs(store).map(|stat| stat.f_type as u32);
    if kind == Ok(OVERLAYFS) { 2 } else { 1 }
}

/// Raises the mount's read-ahead size, if permitted.
fn raise_read_ahead(path: &Path) {
    let Ok(metadata) = std::fs::metadata(path) else { return };
    let major = rustix::fs::major(metadata.dev());
    let minor = rustix::fs::minor(metadata.dev());
    let setting = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(error) = std::fs::write(&setting, READ_AHEAD_KIB.to_string()) {
        tracing::debug!(%error, setting, "cannot raise the read-ahead size");
    }
}

impl Mounted {
    fn serve(
        path: &Path,
        session: Session<TreeFilesystem>,
        unmounter: Option<SessionUnmounter>,
        handover: Option<HandoverState>,
        (reads, source): (Reads, Option<DataSource>),
    ) -> Result<Self, MountError> {
        let thread = Builder::new().name("velo-mount".to_owned()).spawn(move || session.run());
        let thread = thread.map_err(MountError::Serve)?;
        // From here on the mount is removed again if something fails.
        let mut mounted = Self {
            path: path.to_owned(),
            overlay: None,
            session: Some(thread),
            unmounter,
            handover,
            reads,
            background: None,
        };
        mounted.background =
            source.map(DataSource::start_background).transpose().map_err(MountError::Serve)?;
        Ok(mounted)
    }

    /// Returns the state for a successor, or `None` if the mount cannot be handed over.
    pub fn handover_state(&self) -> Option<&HandoverState> {
        self.handover.as_ref()
    }

    /// Keeps all complete files open from now on, so that they stay readable if the node stops.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    pub fn retain_files(&mut self) -> io::Result<()> {
        self.background.as_mut().map_or(Ok(()), Background::retain_files)
    }

    /// Whether the mount has been removed externally.
    pub fn has_ended(&mut self) -> bool {
        self.overlay.as_mut().is_some_and(Overlay::has_ended) || self.session_has_ended()
    }

    fn session_has_ended(&self) -> bool {
        self.session.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Removes the mount and fails waiting reads. Returns false if programs still have files open, which stay
    /// usable until this process exits.
    ///
    /// # Errors
    /// Fails if unmounting fails or the session ended with an error.
    pub fn unmount(&mut self) -> io::Result<bool> {
        self.reads.stop();
        if let Some(mut overlay) = self.overlay.take() {
            overlay.unmount()?;
        }
        match &mut self.unmounter {
            Some(unmounter) => unmounter.unmount()?,
            None => {
                if let Some(handover) = &self.handover {
                    handover.unmount(&self.path).map_err(io::Error::other)?;
                }
            }
        }
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while !self.session_has_ended() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let ended = self.session_has_ended();
        if let Some(session) = self.session.take().filter(|_| ended) {
            session.join().map_err(|_| io::Error::other("a thread that served the mount has panicked"))??;
        }
        Ok(ended)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if self.session.is_some()
            && let Err(error) = self.unmount()
        {
            tracing::warn!(path = %self.path.display(), %error, "the mount was not removed");
        }
    }
}
