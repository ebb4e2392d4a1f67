//! Decides whether an existing file is the one that an import is about to download.

use std::convert::Infallible;
use std::fs::File;
use std::io::Read as _;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use md5::{Digest as _, Md5};
use velo_api::PlannedFile;
use velo_context::interrupt::Interrupt;
use velo_context::progress::Progress;
use velo_files::Version;
use velo_files::cores::{Buffers, parallel_map_files};
use velo_object::{BlobId, PIECE_BYTES};

use super::threads;

/// A running hash of the kind that a server reports.
enum Hasher {
    Sha(Box<Context>),
    Md5(Md5),
}

impl Hasher {
    fn new(algorithm: &str, size_bytes: u64) -> Option<Self> {
        let (algorithm, prefix) = match algorithm {
            "md5" => return Some(Self::Md5(Md5::new())),
            "sha256" => (&SHA256, String::new()),
            "git" => (&SHA1_FOR_LEGACY_USE_ONLY, format!("blob {size_bytes}\0")),
            _ => return None,
        };
        let mut hasher = Self::Sha(Box::new(Context::new(algorithm)));
        hasher.update(prefix.as_bytes());
        Some(hasher)
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha(context) => context.update(bytes),
            Self::Md5(hasher) => hasher.update(bytes),
        }
    }

    fn finish(self) -> String {
        match self {
            Self::Sha(context) => hex::encode(context.finish()),
            Self::Md5(hasher) => hex::encode(hasher.finalize()),
        }
    }
}

/// An existing file that has the planned size.
pub struct Candidate<'a> {
    pub file: File,
    pub id: Option<BlobId>,
    pub planned: &'a PlannedFile,
}

/// Returns the id of each file that has its planned id, or else the planned digest. An unreadable file has neither. A
/// digest takes only one core, so the files are hashed together.
pub fn identify(
    files: &[Candidate<'_>],
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<Vec<Option<BlobId>>> {
    if files.is_empty() {
        return Ok(Vec::new());
    }
    progress.phase("comparing");
    progress.total(files.iter().map(|candidate| candidate.planned.size_bytes).sum());
    let largest_bytes = files.iter().map(|candidate| candidate.planned.size_bytes).max().unwrap_or(0);
    let threads_each = threads()
        .div_ceil(files.iter().filter(|candidate| candidate.planned.size_bytes >= largest_bytes / 2).count());
    let Ok(mut ids) = progress.run_with_progress(interrupt, |step| {
        let identify = |Candidate { file, id, planned }: &Candidate<'_>| match id {
            Some(id) => {
                let blob = Version::open_and_hash(file.try_clone().ok()?, threads_each, step)
                    .ok()?
                    .sized_blob()
                    .blob;
                (blob == *id).then_some(blob)
            }
            None => by_digest(file, planned.digest.as_deref()?, planned.size_bytes, step),
        };
        parallel_map_files(files.len() as u64, threads(), &Buffers::default(), &|_, at| {
            Ok::<_, Infallible>(identify(&files[at as usize]))
        })
    })?;
    ids.sort_unstable();
    Ok(ids.into_iter().map(|(_, id)| id).collect())
}

fn by_digest(mut file: &File, digest: &str, size_bytes: u64, step: &dyn Fn(u64) -> bool) -> Option<BlobId> {
    let (algorithm, expected) = digest.split_once(':')?;
    let mut hasher = Hasher::new(algorithm, size_bytes)?;
    let mut id = blake3::Hasher::new();
    let mut buffer = vec![0; PIECE_BYTES as usize];
    while let count @ 1.. = file.read(&mut buffer).ok()? {
        hasher.update(&buffer[..count]);
        id.update(&buffer[..count]);
        step(count as u64).then_some(())?;
    }
    (hasher.finish() == expected).then(|| BlobId::from_bytes(*id.finalize().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_recognized_by_each_kind_of_digest() {
        let dir = tempfile::tempdir().unwrap();
        let identify = |content: &str, digest: &str| {
            std::fs::write(dir.path().join("file"), content).unwrap();
            by_digest(&File::open(dir.path().join("file")).unwrap(), digest, 3, &|_| true)
        };
        for digest in [
            "md5:900150983cd24fb0d6963f7d28e17f72",
            "git:f2ba8f84ab5c1bce84a7b441cb1959cfc7093b7f",
            "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
        ] {
            assert_eq!(identify("abc", digest), Some(BlobId::of(b"abc")), "{digest}");
            assert_eq!(identify("abd", digest), None, "{digest}");
        }
        assert_eq!(identify("abc", "crc32:352441c2"), None);
    }
}
