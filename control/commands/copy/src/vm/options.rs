//! Command-line options for encoding deltas.

use velo_object::{Compression, Delta};

/// Options for encoding a delta.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct DeltaOptions {
    /// Page size for finding differences, in bytes: a power of two from 512 to 2097152
    #[arg(long = "page", value_name = "BYTES", default_value_t = 4096, value_parser = page_bytes)]
    pub page_bytes: u32,
    /// Compression of the delta: zstd makes it smaller and takes longer
    #[arg(long, value_name = "HOW", default_value = "lz4")]
    compress: Compress,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Compress {
    Lz4,
    Zstd,
}

impl DeltaOptions {
    /// Returns the selected compression.
    pub fn compression(&self) -> Compression {
        match self.compress {
            Compress::Lz4 => Compression::Lz4,
            Compress::Zstd => Compression::Zstd,
        }
    }
}

fn page_bytes(text: &str) -> Result<u32, String> {
    let bytes = text.parse::<u32>().ok();
    let allowed = |bytes: &u32| bytes.is_power_of_two() && Delta::PAGE_BYTES.contains(bytes);
    bytes.filter(allowed).ok_or_else(|| "a power of two from 512 to 2097152".to_owned())
}
