//! `velo mount`: a mounted tree behaves like a copy, also while its content arrives and after processes are
//! killed.

mod csi;
mod damage;
mod environments;
mod failures;
mod limits;
mod mappings;
mod small_files;

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::eviction::Evict as _;
use velo_tests::services::python;
use velo_tests::{Cluster, Node, Settings, full, has_program, skip, wait_until};

/// Timeout in seconds of commands that access a mount.
const LIMIT: &str = "120";

/// Returns whether FUSE mounts are possible, and reports a skip otherwise.
fn can_mount() -> bool {
    if !rustix::process::geteuid().is_root() {
        skip("velo mount: mounting without fusermount3 needs root");
        return false;
    }
    if File::open("/dev/fuse").is_err() {
        skip("velo mount: there is no /dev/fuse");
        return false;
    }
    true
}

/// A mount point, unmounted on drop.
struct MountPoint(PathBuf);

impl MountPoint {
    fn new(cluster: &Cluster, name: &str) -> Self {
        let path = cluster.path(name);
        fs::create_dir(&path).expect("a directory to mount at");
        Self(path)
    }

    fn text(&self) -> &str {
        self.0.to_str().expect("a path in UTF-8")
    }

    /// Returns whether a serving or standby process of this mount exists.
    fn has_processes(&self) -> bool {
        let processes = fs::read_dir("/proc").expect("/proc").flatten();
        let mut commands = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
        commands.any(|words| {
            let mut words = words.split(|byte| *byte == 0);
            words.any(|word| word == b"mount") && words.any(|word| word == self.text().as_bytes())
        })
    }

    fn is_mounted(&self) -> bool {
        let table = fs::read_to_string("/proc/self/mounts").expect("the table of mounts");
        table.lines().any(|line| line.split(' ').nth(1) == Some(self.text()))
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        while self.is_mounted() {
            if !limited("umount", &["-l", self.text()]).status.success() {
                break;
            }
        }
    }
}

/// Runs a program with a time limit.
fn limited(program: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", LIMIT, program]).args(arguments).stdin(Stdio::null());
    command.output().expect("timeout(1) runs")
}

/// Runs a shell script in a directory and returns its output.
fn shell(dir: &Path, script: &str) -> String {
    let output = limited("sh", &["-c", &format!("cd '{}' && {script}", dir.display())]);
    let out = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script} in {}: {}\n{errors}", dir.display(), output.status);
    out.into_owned()
}

/// Mounts in the background and returns the serving process. Reports a skip if the kernel refuses.
fn mount(node: &Node, mount_point: &MountPoint, arguments: &[&str]) -> Option<Pid> {
    let mut words = vec!["--json", "mount", "--background"];
    words.extend_from_slice(arguments);
    words.push(mount_point.text());
    served_by(&node.run(&words))
}

/// Extracts the serving process from the output of `velo mount --background`.
fn served_by(output: &Output) -> Option<Pid> {
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    if message.contains("CAP_SYS_ADMIN") {
        skip("velo mount: the kernel refuses to mount");
        return None;
    }
    assert!(output.status.success(), "{message}{}", String::from_utf8_lossy(&output.stderr));
    let response: serde_json::Value = serde_json::from_str(message.trim()).expect("JSON");
    assert_eq!(response["ok"], true);
    Pid::from_raw(response["pid"].as_i64().expect("a process") as i32)
}

fn log_of(node: &Node, mount_point: &MountPoint) -> String {
    let name = format!("mount-{}.log", mount_point.text().trim_matches('/').replace('/', "-"));
    fs::read_to_string(node.dir.join("data/run").join(name)).expect("the log of the mount")
}

/// Ends the process that serves a mount, as systemd does.
fn stop(pid: Pid, mount_point: &MountPoint) {
    kill_process(pid, Signal::TERM).expect("it runs");
    wait_until("the mount is removed", || !mount_point.is_mounted());
    wait_until("its processes have ended", || !mount_point.has_processes());
}

/// Starts two nodes and puts a directory on the first. Returns the cluster, the directory and its id.
fn cluster(make: impl FnOnce(&Path)) -> (Cluster, PathBuf, String) {
    cluster_of(2, make)
}

fn cluster_of(nodes: usize, make: impl FnOnce(&Path)) -> (Cluster, PathBuf, String) {
    let cluster = Cluster::start_with(nodes, &Settings { trusted: true, ..Settings::default() });
    let source = cluster.path("source");
    fs::create_dir(&source).expect("a directory");
    make(&source);
    let put = cluster.nodes[0].json(&["put", source.to_str().expect("a path"), "--mtime", "--name", "tree"]);
    (cluster, source, put["id"].as_str().expect("an id").to_owned())
}

fn everything(dir: &Path) {
    many_files(&dir.join("small"), 1, 600, 700);
    random_file(&dir.join("large"), 2, (12 << 20) + 123);
    random_file(&dir.join("medium"), 3, 200_000);
    fs::create_dir_all(dir.join("package/empty")).expect("a directory");
    fs::write(dir.join("package/__init__.py"), "from .inner import VALUE\n").expect("a file");
    fs::write(dir.join("package/inner.py"), "VALUE = 'imported'\n").expect("a file");
    fs::write(dir.join("empty-file"), "").expect("a file");
    fs::write(dir.join("run"), "#!/bin/sh\necho it runs\n").expect("a file");
    std::os::unix::fs::symlink("package/inner.py", dir.join("link")).expect("a link");
    std::os::unix::fs::symlink("nowhere", dir.join("dangling")).expect("a link");
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(dir.join("run"), executable).expect("a mode");
}

#[test]
fn programs_see_what_velo_get_writes() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(everything);
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(node, &mount_point, &["--lazy", "tree"]) else { return };
    let copy = cluster.path("copy");
    cluster.nodes[0].ok(&["get", "tree", copy.to_str().expect("a path")]);

    // This runs first, while the node has none of these files.
    if has_program("python3") {
        let script = "python3 -B -c '
import hashlib, mmap, package
with open(\"large\", \"rb\") as file:
    mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    print(package.VALUE, mapped[5000000:5000008].hex(), hashlib.sha256(mapped).hexdigest())'";
        assert_eq!(shell(&mount_point.0, script), shell(&source, script));
    } else {
        skip("velo mount: mmap and imports need python3");
    }

    // The size and time of a directory are those of its file system; all else is the same.
    let lines = "LC_ALL=C ls -lRn --time-style=+%s.%N . | grep -v '^[dt]'";
    assert_eq!(shell(&mount_point.0, lines), shell(&copy, lines));
    let modes = "find . -type d -printf '%m %n %p\\n' | LC_ALL=C sort";
    assert_eq!(shell(&mount_point.0, modes), shell(&copy, modes));
    let sums = "find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum";
    assert_eq!(shell(&mount_point.0, sums), shell(&source, sums));
    let found = "grep -r imported . | LC_ALL=C sort";
    assert_eq!(shell(&mount_point.0, found), shell(&copy, found));
    assert_eq!(shell(&mount_point.0, "./run"), "it runs\n");
    assert_same(&source, &mount_point.0);
    let refused = fs::write(mount_point.0.join("new"), "").expect_err("nobody writes here");
    assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);

    stop(pid, &mount_point);
    assert_eq!(fs::read_dir(&mount_point.0).expect("the directory below").count(), 0);
}

/// Adds a repository and a file of tensors.
const PROGRAMS: &str = "
import subprocess, sys, numpy
from safetensors.numpy import save_file
folder = sys.argv[1]
save_file({'a': numpy.arange(3_000_000, dtype=numpy.float32), 'b': numpy.ones(5)}, folder + '/model.safetensors')
git = ['git', '-C', folder + '/repository', '-c', 'user.name=a', '-c', 'user.email=a@example.com']
subprocess.run(['git', 'init', '--quiet', folder + '/repository'], check=True)
for number in range(20):
    open(f'{folder}/repository/{number}', 'w').write('text ' * number)
    subprocess.run([*git, 'add', '.'], check=True)
    subprocess.run([*git, 'commit', '--quiet', '-m', str(number)], check=True)
";
/// Reads the repository and the tensors.
const READ: &str = "
import subprocess, sys
from safetensors import safe_open
with safe_open('model.safetensors', 'numpy') as file:
    print([(name, file.get_tensor(name).sum(dtype='f8')) for name in file.keys()], file.get_slice('a')[7:9])
git = ['git', '-C', 'repository', '-c', 'safe.directory=*']
for words in (['log', '--stat'], ['fsck', '--strict'], ['grep', 'text text'], ['status', '--short']):
    print(subprocess.run([*git, *words], check=True, capture_output=True, text=True).stdout)
";

#[test]
fn programs_use_a_mounted_tree_of_100_000_files() {
    if !full() {
        return skip("velo mount: a tree of 100,000 files is only read in the full run");
    }
    if !can_mount() {
        return;
    }
    let Some(python) = python(&["safetensors", "numpy"]) else { return };
    let (cluster, source, _) = cluster(|dir| {
        many_files(&dir.join("small"), 1, 100_000, 4000);
        let made = Command::new(&python).args(["-c", PROGRAMS]).arg(dir).status();
        assert!(made.expect("python starts").success());
    });
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(node, &mount_point, &["--lazy", "tree"]) else { return };
    let read = format!("'{}' -c \"{READ}\"", python.display());
    assert_eq!(shell(&mount_point.0, &read), shell(&source, &read));
    for script in [
        "LC_ALL=C ls -lRn --time-style=+%s . | grep -v '^[dt]' | sha256sum",
        "find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum",
        "grep -r --text -c velo . | LC_ALL=C sort | sha256sum",
    ] {
        assert_eq!(shell(&mount_point.0, script), shell(&source, script), "{script}");
    }
    stop(pid, &mount_point);
}

#[test]
fn a_lazy_mount_fetches_what_is_read_and_keeps_it() {
    if !can_mount() {
        return;
    }
    let (cluster, source, id) = cluster(|dir| {
        random_file(&dir.join("wanted"), 4, 5 << 20);
        random_file(&dir.join("unwanted"), 5, 9 << 20);
    });
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(node, &mount_point, &["--lazy", &id]) else { return };
    let before = node.counter("fabric_received_bytes_total");
    assert_eq!(shell(&mount_point.0, "ls"), "unwanted\nwanted\n");
    assert!(same_file(&mount_point.0.join("wanted"), &source.join("wanted")));
    wait_until("the bytes are counted", || node.counter("fabric_received_bytes_total") - before >= 5 << 20);
    let received = node.counter("fabric_received_bytes_total") - before;
    assert!((5 << 20..8 << 20).contains(&received), "{received} bytes were received");
    // Cached content cannot be evicted while it is mounted.
    let wanted = velo_object::BlobId::of(&fs::read(source.join("wanted")).expect("a file"));
    wait_until("it is complete", || {
        node.socket().stat_one(wanted).expect("velod responds").is_some_and(|stat| stat.complete)
    });
    assert_eq!(node.socket().evict(vec![wanted]).expect("velod responds"), (0, 0, 1));
    stop(pid, &mount_point);
    wait_until("nobody holds it any more", || {
        node.socket().evict(vec![wanted]).expect("velod responds").0 == 1
    });

    // A single file has a directory of its own.
    let file = source.join("unwanted");
    cluster.nodes[0].ok(&["put", file.to_str().expect("a path"), "--name", "images/disk:v1"]);
    let pid = mount(node, &mount_point, &["images/disk:v1"]).expect("as before");
    assert_eq!(shell(&mount_point.0, "ls"), "disk\n");
    assert!(same_file(&mount_point.0.join("disk"), &file));
    stop(pid, &mount_point);
}

#[test]
fn times_depend_only_on_the_content_and_directories_can_be_renamed() {
    if !can_mount() {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let source = cluster.path("source");
    fs::create_dir_all(source.join("old")).expect("a directory");
    let mut times = Vec::new();
    for (number, content) in ["one", "one", "two"].into_iter().enumerate() {
        fs::write(source.join("old/file"), content).expect("a file");
        node.ok(&["put", source.to_str().expect("a path"), "--name", "tree"]);
        let mount_point = MountPoint::new(&cluster, &format!("mounted-{number}"));
        let changes = cluster.path(&format!("changes-{number}"));
        let Some(_) = mount(node, &mount_point, &["--writable", changes.to_str().expect("a path"), "tree"])
        else {
            return;
        };
        fs::rename(mount_point.0.join("old"), mount_point.0.join("new")).expect("renamed");
        assert_same(&source.join("old"), &mount_point.0.join("new"));
        times.push(
            fs::metadata(mount_point.0.join("new/file")).and_then(|file| file.modified()).expect("a time"),
        );
        assert!(limited("umount", &[mount_point.text()]).status.success());
        wait_until("nothing is mounted", || !mount_point.is_mounted());
    }
    assert!(times[0] == times[1] && times[1] != times[2], "{times:?}");
}

#[test]
fn changes_are_kept_apart_from_the_content_and_can_be_stored() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(everything);
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let kept = cluster.path("changes, and more");
    let arguments = ["--writable", kept.to_str().expect("a path"), "tree"];
    let Some(pid) = mount(node, &mount_point, &arguments) else { return };
    assert_same(&source, &mount_point.0);
    let change = "echo changed >> medium && rm large && mkdir -p new/folder && echo new > new/folder/file";
    shell(&mount_point.0, change);
    shell(&source, change);
    assert_same(&source, &mount_point.0);
    let second = MountPoint::new(&cluster, "second");
    let busy = node.run(&["mount", "--writable", arguments[1], "tree", second.text()]);
    assert!(String::from_utf8_lossy(&busy.stderr).contains("another mount uses it"));

    // The changed tree can be put, and fetched on the other node.
    node.ok(&["put", mount_point.text(), "--name", "edited"]);
    let copy = cluster.path("copy");
    cluster.nodes[0].ok(&["get", "edited", copy.to_str().expect("a path")]);
    assert_same(&source, &copy);

    // Unmounting ends the process.
    assert!(limited("umount", &[mount_point.text()]).status.success());
    wait_until("nothing is mounted", || !mount_point.is_mounted());
    wait_until("its process has ended", || {
        !Path::new("/proc").join(pid.as_raw_nonzero().to_string()).exists()
    });
    let other = node.run(&["mount", "--writable", arguments[1], "edited", mount_point.text()]);
    assert!(String::from_utf8_lossy(&other.stderr).contains("choose another directory"));

    // The changes are there again, also after the process was killed.
    let pid = mount(node, &mount_point, &arguments).expect("as before");
    assert_same(&source, &mount_point.0);
    kill_process(pid, Signal::KILL).expect("it runs");
    wait_until("its process has ended", || {
        !Path::new("/proc").join(pid.as_raw_nonzero().to_string()).exists()
    });
    let pid = mount(node, &mount_point, &arguments).expect("the dead mount is replaced");
    assert_same(&source, &mount_point.0);
    stop(pid, &mount_point);
}

#[test]
fn a_later_mount_prefetches_by_the_recorded_profile() {
    if !can_mount() {
        return;
    }
    let (cluster, source, id) = cluster_of(3, |dir| {
        random_file(&dir.join("wanted"), 7, 24 << 20);
        random_file(&dir.join("unwanted"), 8, 9 << 20);
    });
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(&cluster.nodes[1], &mount_point, &["--lazy", "tree"]) else { return };
    let mut file = File::open(mount_point.0.join("wanted")).expect("a mounted file");
    file.seek(SeekFrom::Start(15 << 20)).expect("a place in it");
    file.read_exact(&mut vec![0; 2 << 20]).expect("it comes");
    drop(file);
    stop(pid, &mount_point);

    let name = format!("profiles/{}", id.trim_start_matches("tree:"));
    let refs = |node: &Node, begins: &[&str]| {
        let listed = node.json(&[&["ref", "ls"], begins].concat());
        let refs = listed["refs"].as_array().expect("a list").clone();
        refs.iter().map(|view| view["name"].as_str().expect("a name").to_owned()).collect::<Vec<_>>()
    };
    wait_until("the third node knows the profile", || {
        refs(&cluster.nodes[2], &["profiles/"]) == [name.clone()]
    });
    assert_eq!(refs(&cluster.nodes[2], &[]), ["tree"], "profiles are hidden");

    // The third node prefetches without any reader.
    let pid = mount(&cluster.nodes[2], &mount_point, &["--lazy", "tree"]).expect("as before");
    let blob = |name: &str| velo_object::BlobId::of(&fs::read(source.join(name)).expect("a file"));
    let mut velod = cluster.nodes[2].socket();
    wait_until("it has what was read elsewhere", || {
        velod.wait(blob("wanted"), 15 << 20..17 << 20, Duration::ZERO).is_ok()
    });
    assert!(velod.stat_one(blob("unwanted")).expect("velod responds").is_none());
    stop(pid, &mount_point);
}

#[test]
fn mount_finds_the_program_by_its_name() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| fs::write(dir.join("a"), "content").expect("a file"));
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let helper = cluster.path("mount.velo");
    std::os::unix::fs::symlink(velo_tests::velo_executable(), &helper).expect("a link");
    // As `mount -t velo tree DIR -o …` calls it.
    let options = format!(
        "rw,_netdev,timeout=5s,config={},data-dir={}",
        node.dir.join("velo.toml").display(),
        node.dir.join("data").display()
    );
    let output = limited(helper.to_str().expect("a path"), &["tree", mount_point.text(), "-o", &options]);
    let reason = String::from_utf8_lossy(&output.stderr);
    if reason.contains("CAP_SYS_ADMIN") {
        return skip("velo mount: the kernel refuses to mount");
    }
    assert!(output.status.success() && output.stdout.is_empty(), "{reason}");
    assert_same(&source, &mount_point.0);
    let table = fs::read_to_string("/proc/self/mounts").expect("the table of mounts");
    assert!(table.contains(&format!("tree {} fuse.velo ro,", mount_point.text())), "{table}");
    // Unmounting ends the process.
    assert!(limited("umount", &[mount_point.text()]).status.success());
    let served = format!("ps -eo args= | grep -F -- '{}' | grep -v grep || true", mount_point.text());
    wait_until("its process has ended", || shell(Path::new("/"), &served).is_empty());
}
