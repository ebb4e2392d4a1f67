//! Generates test content from a seed, and compares files and directories byte for byte.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

/// Fills a large buffer with random bytes. Unlike the generator, BLAKE3 is optimised in debug builds too.
pub fn fill_randomly(random: &mut SmallRng, bytes: &mut [u8]) {
    blake3::Hasher::new_keyed(&random.random()).finalize_xof().fill(bytes);
}

/// Writes `bytes` incompressible bytes from `seed` to `path`.
pub fn random_file(path: &Path, seed: u64, bytes: u64) {
    // The generators of `rand` are generic, so a test would run them unoptimised.
    let mut random = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut file = fs::File::create(path).expect("a new file");
    let mut buffer = vec![0; 1 << 20];
    let mut left = bytes;
    while left > 0 {
        let part = left.min(buffer.len() as u64) as usize;
        random.fill(&mut buffer[..part]);
        file.write_all(&buffer[..part]).expect("free space");
        left -= part as u64;
    }
}

/// Writes `bytes` bytes of bf16 values with a roughly normal distribution, like trained weights.
pub fn weights_file(path: &Path, seed: u64, bytes: u64) {
    let mut random = SmallRng::seed_from_u64(seed);
    let values = std::iter::repeat_with(|| {
        let bits = random.next_u64();
        let term = |shift: u32| f32::from((bits >> shift) as i16);
        let value = (term(0) + term(16) + term(32) + term(48)) / 7e5;
        ((value.to_bits() >> 16) as u16).to_le_bytes()
    });
    fs::write(path, values.flatten().take(bytes as usize).collect::<Vec<u8>>()).expect("free space");
}

/// Writes `count` files of `bytes` bytes each, 256 per subdirectory.
pub fn many_files(dir: &Path, seed: u64, count: usize, bytes: usize) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut buffer = vec![0; bytes];
    for index in 0..count {
        let parent = dir.join(format!("{:03}", index / 256));
        if index % 256 == 0 {
            fs::create_dir_all(&parent).expect("a directory");
        }
        random.fill_bytes(&mut buffer);
        fs::write(parent.join(format!("file-{index}")), &buffer).expect("a small file");
    }
}

/// Lists a directory recursively: maps each relative path to its kind, executable flag and size.
pub fn listing(dir: &Path) -> BTreeMap<OsString, (char, u32, u64)> {
    let mut found = BTreeMap::new();
    let mut stack = vec![PathBuf::new()];
    while let Some(relative) = stack.pop() {
        for entry in fs::read_dir(dir.join(&relative)).expect("a readable directory") {
            let entry = entry.expect("a readable entry");
            let path = relative.join(entry.file_name());
            let meta = fs::symlink_metadata(entry.path()).expect("metadata");
            let mode = meta.permissions().mode();
            let kind = if meta.is_dir() {
                stack.push(path.clone());
                'd'
            } else if meta.is_symlink() {
                'l'
            } else {
                'f'
            };
            let executable = if kind == 'f' { u32::from(mode & 0o111 != 0) } else { 0 };
            let size = if kind == 'd' { 0 } else { meta.size() };
            found.insert(path.into_os_string(), (kind, executable, size));
        }
    }
    found
}

/// Panics unless both directories hold the same names, kinds, executable bits, link targets and bytes.
pub fn assert_same(left: &Path, right: &Path) {
    let found_left = listing(left);
    let found_right = listing(right);
    for (path, entry) in &found_left {
        assert_eq!(
            Some(entry),
            found_right.get(path),
            "{path:?} in {} and {}",
            left.display(),
            right.display()
        );
    }
    assert_eq!(found_left.len(), found_right.len(), "{} has more entries", right.display());
    for (path, (kind, ..)) in &found_left {
        let left = left.join(path);
        let right = right.join(path);
        match kind {
            'l' => assert_eq!(fs::read_link(&left).ok(), fs::read_link(&right).ok(), "target of {path:?}"),
            'f' => assert!(same_file(&left, &right), "{path:?} differs"),
            _ => {}
        }
    }
}

/// Whether two files have the same bytes.
pub fn same_file(left: &Path, right: &Path) -> bool {
    let (Ok(mut left), Ok(mut right)) = (fs::File::open(left), fs::File::open(right)) else { return false };
    let mut a = vec![0; 1 << 20];
    let mut b = vec![0; 1 << 20];
    loop {
        let x = fill(&mut left, &mut a);
        let y = fill(&mut right, &mut b);
        if x != y || a[..x] != b[..y] {
            return false;
        }
        if x == 0 {
            return true;
        }
    }
}

fn fill(file: &mut fs::File, buffer: &mut [u8]) -> usize {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]).expect("a readable file") {
            0 => break,
            n => filled += n,
        }
    }
    filled
}

/// The path of a file of [`many_files`], relative to its directory.
pub fn numbered_file(index: usize) -> String {
    format!("{:03}/file-{index}", index / 256)
}

/// Replaces these files of [`many_files`] with new content of `bytes` each.
pub fn change_files(dir: &Path, seed: u64, indexes: impl IntoIterator<Item = usize>, bytes: usize) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut buffer = vec![0; bytes];
    for index in indexes {
        random.fill_bytes(&mut buffer);
        fs::write(dir.join(numbered_file(index)), &buffer).expect("a small file");
    }
}
