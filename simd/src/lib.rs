//! SIMD kernels with run-time dispatch: scans, XOR deltas, checksums, and the coding of pieces.
//!
//! Each kernel is one generic algorithm, compiled as plain Rust, for NEON, SSE, AVX2 and AVX-512. The level is
//! chosen once, at the first call ([`level()`]); the environment variable `VELO_SIMD` (`scalar`, `neon`, `sse`,
//! `avx2`, `avx512`) forces one. Other architectures use `scalar`. No kernel needs any alignment,
//! reads or writes outside its slices, or allocates, unless it says so.
//!
//! Maintained crates are used where they are as fast: `crc-fast` and `crc32c` for CRCs, `xxhash-rust`,
//! `lz4_flex` and `zstd`.
//!
//! No I/O, and no dependency on the rest of Velo.

mod arch;
mod checksum;
mod crc;
mod delta;
mod difference;
mod floats;
mod gear;
mod kernels;
mod level;
mod pack;
mod piece;
mod prefetch;
mod scan;
mod table;
mod vector;

pub use crc::{Crc32c, copy_crc32c, crc32, crc32c};
pub use difference::{DifferenceEncoder, Differences, ValueWidth};
pub use gear::Gear;
pub use kernels::{
    Kernels, adler32, differing_lines, differing_pages, equal_bytes, find_zero_run, first_difference,
    fletcher32, is_zero, kernels, last_difference, leading_zeros, line_words, page_words, xor_in_place,
    xor_in_place_lines, xor_into, xor_into_lines,
};
pub use level::{Level, LevelError, level};
pub use pack::{Compression, MAX_DELTA_BYTES, PackError, Packer, apply, pack, packed_len, unpack};
pub use piece::{Codec, Effort, MalformedPiece, PieceCoder};
pub use prefetch::prefetch;
/// XXH3 with 64 bits, of `xxhash-rust`: fast and not cryptographic.
pub use xxhash_rust::xxh3::xxh3_64;
/// xxHash with 32 bits, of `xxhash-rust`.
pub use xxhash_rust::xxh32::xxh32;
/// xxHash with 64 bits, of `xxhash-rust`.
pub use xxhash_rust::xxh64::xxh64;
