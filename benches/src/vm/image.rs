//! Generates images from a seed (equal parts of zeros, text, compressible records and noise), and changes
//! pages in them.

use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

/// Bytes in a page.
pub const PAGE: usize = 4096;
/// Number of consecutive changed pages in a cluster.
const CLUSTER: usize = 64;
const WORDS: &[&str] = &[
    "the",
    "system",
    "service",
    "started",
    "stopped",
    "connection",
    "from",
    "user",
    "error",
    "kernel",
    "device",
    "memory",
    "of",
    "request",
    "completed",
    "in",
    "ms",
    "with",
    "status",
    "200",
    "404",
    "and",
    "cache",
    "miss",
];

fn fill(random: &mut SmallRng, kind: u32, page: &mut [u8]) {
    match kind {
        0 => page.fill(0),
        1 => {
            let mut at = 0;
            while at < page.len() {
                let word = WORDS.choose(random).copied().unwrap_or("word").as_bytes();
                let len = word.len().min(page.len() - at);
                page[at..at + len].copy_from_slice(&word[..len]);
                at += len + 1;
                if let Some(space) = page.get_mut(at - 1) {
                    *space = b' ';
                }
            }
        }
        2 => {
            // Records with a counter, a pointer into one region and empty fields.
            let first: u64 = random.random();
            for (number, record) in page.as_chunks_mut::<32>().0.iter_mut().enumerate() {
                record.fill(0);
                record[..8].copy_from_slice(&first.wrapping_add(number as u64).to_le_bytes());
                record[8..12].copy_from_slice(&random.random::<u32>().to_le_bytes());
                record[12..16].copy_from_slice(&[0x7f, 0x55, 0, 0]);
            }
        }
        _ => random.fill_bytes(page),
    }
}

/// Writes the base.
pub fn base(path: &Path, bytes: usize) -> anyhow::Result<()> {
    // No version may use this seed, or its new noise would already occur in the base.
    let mut random = SmallRng::seed_from_u64(0xba5e);
    let mut file = std::io::BufWriter::with_capacity(1 << 20, File::create(path)?);
    let mut page = [0; PAGE];
    let mut left = 0;
    let mut kind = 0;
    for _ in 0..bytes / PAGE {
        if left == 0 {
            // Imitate consecutive files of up to 1 MiB.
            (left, kind) = (random.random_range(1..256), random.random_range(0..4));
        }
        left -= 1;
        fill(&mut random, kind, &mut page);
        file.write_all(&page)?;
    }
    file.flush()?;
    Ok(())
}

/// Changes `percent` of the image's pages, half of them in fewer than 64 bytes. Returns the changed ranges.
pub fn change(path: &Path, bytes: usize, percent: usize, seed: u64) -> anyhow::Result<Vec<Range<u64>>> {
    let mut random = SmallRng::seed_from_u64(seed);
    let file = File::options().read(true).write(true).open(path)?;
    let pages = bytes / PAGE;
    let wanted = pages * percent / 100;
    let mut changed = vec![false; pages];
    let clustered = wanted / 2;
    let mut count = 0;
    while count < wanted {
        let run = if count < clustered { CLUSTER } else { 1 };
        let first = random.random_range(0..pages / run) * run;
        let run_len = run.min(wanted - count);
        for page in &mut changed[first..first + run_len] {
            count += usize::from(!std::mem::replace(page, true));
        }
    }
    let mut page = [0; PAGE];
    let mut ranges = Vec::new();
    for number in (0..pages).filter(|number| changed[*number]) {
        let at = (number * PAGE) as u64;
        if random.random() {
            file.read_exact_at(&mut page, at)?;
            let len = random.random_range(1..64);
            let begin = random.random_range(0..PAGE - len);
            page[begin..begin + len].iter_mut().for_each(|byte| *byte = !*byte);
        } else {
            let kind = random.random_range(0..4);
            fill(&mut random, kind, &mut page);
        }
        file.write_all_at(&page, at)?;
        ranges.push(at..at + PAGE as u64);
    }
    Ok(ranges)
}
