//! The processor time of the steps that no transfer can avoid.

use std::hint::black_box;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use anyhow::{Context as _, anyhow};
use velo_fabric::cipher::{Algorithm, Key, TAG_BYTES};
use velo_fabric::pool::{Pool, PoolOptions};

use crate::timing::{median, thread_seconds};
use crate::warm_memory::with_warm_memory;

const PIECE_BYTES: usize = 1 << 20;
/// The size of a TLS record.
const RECORD_BYTES: usize = 16 << 10;
const PIECES: usize = 512;
const BYTES: u64 = (PIECES * PIECE_BYTES) as u64;

/// Processor seconds for each GB.
pub struct Floor {
    /// AES-128-GCM, which costs the same in both directions.
    pub cipher: f64,
    /// BLAKE3.
    pub hash: f64,
    /// The sender of TCP on loopback.
    pub send: f64,
    /// Its receiver.
    pub receive: f64,
    /// The allocation of a huge page.
    pub first_touch: f64,
    /// A copy out of memory that no cache holds.
    pub copy: f64,
}

impl Floor {
    /// Measures the medians of some rounds.
    pub fn measure(rounds: usize) -> anyhow::Result<Self> {
        let median_of = |step: fn() -> anyhow::Result<f64>| {
            anyhow::Ok(median((0..rounds).map(|_| step()).collect::<Result<_, _>>()?))
        };
        let (send, receive) = (0..rounds).map(|_| socket()).collect::<anyhow::Result<(Vec<_>, Vec<_>)>>()?;
        Ok(Self {
            cipher: median_of(cipher)?,
            hash: median_of(hash)?,
            send: median(send),
            receive: median(receive),
            first_touch: median_of(first_touch)?,
            copy: median_of(copy)?,
        })
    }

    /// A node that receives from a server without TLS.
    pub fn downloader(&self) -> f64 {
        self.receive + self.hash + self.first_touch
    }

    /// A node that sends to a peer.
    pub fn sender(&self) -> f64 {
        self.cipher + self.send
    }

    /// A node that receives from a peer.
    pub fn receiver(&self) -> f64 {
        self.cipher + self.downloader()
    }
}

/// Returns this thread's processor seconds for each GB, for work on [`BYTES`].
fn cost_of(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let before = thread_seconds();
    work()?;
    Ok((thread_seconds() - before) * 1e9 / BYTES as f64)
}

fn cipher() -> anyhow::Result<f64> {
    let key = Key::new(Algorithm::Aes128Gcm, &[7; 16]).context("a key")?;
    let mut record = vec![1; RECORD_BYTES + TAG_BYTES];
    cost_of(|| {
        for _ in 0..BYTES as usize / RECORD_BYTES {
            // Nothing is sent, so the nonce may repeat.
            key.seal([0; 12], &[], black_box(&mut record));
        }
        Ok(())
    })
}

fn hash() -> anyhow::Result<f64> {
    let piece = vec![1; PIECE_BYTES];
    cost_of(|| {
        (0..PIECES).for_each(|_| _ = black_box(blake3::hash(black_box(&piece))));
        Ok(())
    })
}

/// Returns the costs of the sender and of the receiver.
fn socket() -> anyhow::Result<(f64, f64)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sending = TcpStream::connect(listener.local_addr()?)?;
    let (mut receiving, _) = listener.accept()?;
    let sender = std::thread::spawn(move || {
        let piece = vec![1; PIECE_BYTES];
        cost_of(|| (0..PIECES).try_for_each(|_| sending.write_all(&piece)).context("send"))
    });
    let mut piece = vec![1; PIECE_BYTES];
    let receive =
        cost_of(|| (0..PIECES).try_for_each(|_| receiving.read_exact(&mut piece)).context("receive"))?;
    Ok((sender.join().map_err(|_| anyhow!("the sender has panicked"))??, receive))
}

fn first_touch() -> anyhow::Result<f64> {
    let mut pool = None;
    with_warm_memory(BYTES, || {
        cost_of(|| {
            pool = Some(Pool::with(PoolOptions { bytes: BYTES, huge_pages: true, populate: true })?);
            Ok(())
        })
    })?
}

fn copy() -> anyhow::Result<f64> {
    let source = vec![1_u8; BYTES as usize];
    let mut piece = vec![2; PIECE_BYTES];
    cost_of(|| {
        black_box(&source).chunks(PIECE_BYTES).for_each(|from| black_box(&mut piece).copy_from_slice(from));
        Ok(())
    })
}
