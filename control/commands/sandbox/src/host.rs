//! The parts of the host that a tenant gets.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The paths that a tenant without a root file system can read. Programs in `/usr` need their settings in `/etc`.
const SYSTEM_PATHS: &str = "/usr /bin /sbin /lib /lib64 /etc/alternatives /etc/fonts /etc/ld.so.cache /etc/localtime /etc/mime.types \
    /etc/os-release /etc/protocols /etc/services /etc/ssl/certs /etc/ssl/openssl.cnf /etc/pki/ca-trust /etc/pki/tls/certs";
/// The beginnings of further names in `/etc`, which end with a version.
const VERSIONED_SETTINGS: [&str; 2] = ["java", "python3"];
/// The parts of sysfs in which drivers look for their devices.
pub const DEVICE_PATHS: [&str; 5] = ["/sys/bus", "/sys/class", "/sys/dev", "/sys/devices", "/sys/module"];

pub fn system_paths() -> Vec<PathBuf> {
    let settings = Path::new("/etc").read_dir().into_iter().flatten().flatten().filter(|entry| {
        VERSIONED_SETTINGS
            .iter()
            .any(|start| entry.file_name().as_encoded_bytes().starts_with(start.as_bytes()))
    });
    SYSTEM_PATHS.split_whitespace().map(PathBuf::from).chain(settings.map(|entry| entry.path())).collect()
}

/// Returns the mount points of this process, sorted.
pub fn mount_points() -> Vec<PathBuf> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let fields =
        table.split(|byte| *byte == b'\n').filter_map(|line| line.split(|byte| *byte == b' ').nth(4));
    let mut points = Vec::from_iter(fields.map(unescape));
    points.sort();
    points.dedup();
    points
}

/// The table writes some bytes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}
