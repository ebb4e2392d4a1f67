//! Hard links to files that are open.

use std::os::fd::{AsFd, AsRawFd as _};
use std::path::Path;

use rustix::fs::{AtFlags, CWD};
use rustix::io::Errno;

/// Creates the hard link `name`, relative to `dir` or [`CWD`], to an open file. Never replaces an existing
/// file.
///
/// The link is made through `/proc`. With `AT_EMPTY_PATH` it would need a privilege (`CAP_DAC_READ_SEARCH`).
///
/// # Errors
/// Those of linkat(2), such as [`Errno::XDEV`] if the name would be in another file system.
pub fn link_open_file(file: impl AsFd, dir: impl AsFd, name: impl AsRef<Path>) -> Result<(), Errno> {
    let open = format!("/proc/self/fd/{}", file.as_fd().as_raw_fd());
    rustix::fs::linkat(CWD, open, dir, name.as_ref(), AtFlags::SYMLINK_FOLLOW)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn hard_links_an_open_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name);
        fs::write(path("first"), "content").expect("written");
        let file = File::open(path("first")).expect("exists");
        let inode = |name: &str| fs::metadata(path(name)).expect("exists").ino();

        link_open_file(&file, CWD, path("second")).expect("linked by a path");
        let opened = File::open(dir.path()).expect("exists");
        link_open_file(&file, &opened, "third").expect("linked in a directory");
        assert_eq!([inode("second"), inode("third")], [inode("first"); 2]);

        fs::write(path("other"), "other").expect("written");
        assert_eq!(link_open_file(&file, CWD, path("other")), Err(Errno::EXIST));
        assert_eq!(fs::read_to_string(path("other")).expect("exists"), "other");
    }
}
