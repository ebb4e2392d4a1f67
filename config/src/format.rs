//! The format version of a data directory, recorded in its file `format`.
//!
//! The file has two lines: the format number, and the release that wrote it. Increase [`FORMAT`] for any
//! change that older releases would misread. They then refuse the directory without modifying it. Release
//! 0.1.0 wrote no such file: its directories have format 1.
//!
//! A directory has the lowest format that describes it, so that a return to an earlier release stays
//! possible.
//!
//! | format | content |
//! |---|---|
//! | 1 | readable by all releases |
//! | 2 | the store may have thin packs |

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::Paths;

/// The highest format that this release writes. It also reads all earlier formats.
pub const FORMAT: u32 = 2;
const RELEASE: &str = env!("CARGO_PKG_VERSION");
const MAX_FILE_BYTES: u64 = 256;

/// The reason why this release cannot use a data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// A later release wrote it.
    #[error(
        "{} was written by Velo {writer} in format {found}, and this is Velo {RELEASE}, which reads formats up to {FORMAT}: start Velo {writer} or \
         later, or restore a backup from before the upgrade; nothing in the directory was changed",
        dir.display()
    )]
    Newer {
        /// The data directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
        /// The release that wrote it.
        writer: String,
    },
    /// The file contains no valid format number.
    #[error(
        "{} does not begin with a format number: restore the file from a backup, or delete it if no release after {RELEASE} has run here",
        .0.display()
    )]
    Corrupt(PathBuf),
    /// The file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

/// Returns the format number and release in the file, or `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<(u32, String)>, FormatError> {
    let text = File::open(path).and_then(|file| io::read_to_string(io::Read::take(file, MAX_FILE_BYTES)));
    let text = match text {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => String::new(),
        text => text.map_err(|source| FormatError::Io { path: path.to_owned(), source })?,
    };
    let mut lines = text.lines();
    let number = lines.next().and_then(|line| line.parse().ok()).filter(|number| *number > 0);
    let Some(number) = number else { return Err(FormatError::Corrupt(path.to_owned())) };
    let writer = lines.next().map_or("of a later version", str::trim).chars().filter(|c| !c.is_control());
    Ok(Some((number, writer.collect())))
}

impl Paths {
    /// Checks that this release can read the data directory, without changing it.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn check_format(&self) -> Result<(), FormatError> {
        self.read_supported_format().map(drop)
    }

    /// Checks the format, then durably marks the directory with the format that its content needs.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn mark_format(&self, has_thin_packs: bool) -> Result<(), FormatError> {
        let format = if has_thin_packs { FORMAT } else { 1 };
        if self.read_supported_format()? == Some(format) {
            return Ok(());
        }
        let path = self.format();
        let temp_path = path.with_extension("new");
        let write_file = || {
            let mut file = File::create(&temp_path)?;
            writeln!(file, "{format}\n{RELEASE}")?;
            file.sync_all()?;
            fs::rename(&temp_path, &path)?;
            // The directory may be writable but not readable.
            File::open(self.data_dir()).map_or(Ok(()), |dir| dir.sync_all())
        };
        write_file().map_err(|source| FormatError::Io { path: path.clone(), source })
    }

    fn read_supported_format(&self) -> Result<Option<u32>, FormatError> {
        match read(&self.format())? {
            Some((found, writer)) if found > FORMAT => {
                Err(FormatError::Newer { dir: self.data_dir().to_owned(), found, writer })
            }
            supported => Ok(supported.map(|(number, _)| number)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_format_is_rejected_without_changes() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = Paths::new(dir.path().to_owned());
        paths.check_format().expect("release 0.1.0 wrote no mark");
        assert!(!paths.format().exists(), "checking must not create the file");
        paths.mark_format(true).expect("marked");
        assert_eq!(fs::read_to_string(paths.format()).expect("a mark"), format!("{FORMAT}\n{RELEASE}\n"));
        paths.mark_format(true).expect("marked already");
        paths.mark_format(false).expect("lowered");
        assert_eq!(fs::read_to_string(paths.format()).expect("a mark"), format!("1\n{RELEASE}\n"));

        let later = format!("{}\n9.8.7\n", FORMAT + 1);
        fs::write(paths.format(), &later).expect("written");
        for result in [paths.check_format(), paths.mark_format(true)] {
            let message = result.expect_err("a later release wrote it").to_string();
            assert!(message.contains("start Velo 9.8.7 or later") && message.contains(RELEASE), "{message}");
        }
        assert_eq!(fs::read_to_string(paths.format()).expect("a mark"), later);
    }

    #[test]
    fn a_corrupt_format_file_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = Paths::new(dir.path().to_owned());
        for garbled in [&b""[..], b"0\n", b"two\n", b"-1", b"\xff\xfe", b"99999999999"] {
            fs::write(paths.format(), garbled).expect("written");
            assert!(matches!(paths.mark_format(true), Err(FormatError::Corrupt(_))), "{garbled:?}");
        }
    }
}
