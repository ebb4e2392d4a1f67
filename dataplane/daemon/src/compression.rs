//! Compression of pieces that cross zones. A response shorter than its piece is one LZ4 block.

use std::os::unix::fs::FileExt as _;

use velo_fabric::ServedContent;

/// Size of the sample that is compressed first as a test, because most large content is incompressible.
const SAMPLE_BYTES: usize = 32 << 10;

/// Above this link rate in bytes per second, compression would be the bottleneck.
pub(crate) const MAX_LINK_RATE: u64 = 250_000_000;

/// Returns the compressed piece if that saves more than an eighth.
pub(crate) fn compress(content: &ServedContent, len: u32) -> Option<Vec<u8>> {
    let len = len as usize;
    let mut piece = vec![0; len.min(SAMPLE_BYTES)];
    read_content(content, (len - piece.len()) / 2, &mut piece)?;
    let mut compressed = compress_if_smaller(&piece)?;
    if piece.len() < len {
        piece = vec![0; len];
        read_content(content, 0, &mut piece)?;
        compressed = compress_if_smaller(&piece)?;
    }
    Some(compressed)
}

fn read_content(content: &ServedContent, offset: usize, buffer: &mut [u8]) -> Option<()> {
    match content {
        ServedContent::Bytes(bytes) => buffer.copy_from_slice(bytes.get(offset..offset + buffer.len())?),
        ServedContent::File { file, offset_bytes } => {
            file.read_exact_at(buffer, offset_bytes + offset as u64).ok()?;
        }
    }
    Some(())
}

fn compress_if_smaller(bytes: &[u8]) -> Option<Vec<u8>> {
    let compressed = lz4_flex::block::compress(bytes);
    (compressed.len() < bytes.len() - bytes.len() / 8).then_some(compressed)
}

/// Decompresses a block into `piece`. Returns false if it is invalid or has another length.
pub(crate) fn decompress(compressed: &[u8], piece: &mut [u8]) -> bool {
    lz4_flex::block::decompress_into(compressed, piece).is_ok_and(|len| len == piece.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compress_bytes(bytes: &[u8]) -> Option<Vec<u8>> {
        compress(&ServedContent::Bytes(bytes.to_vec().into()), bytes.len() as u32)
    }

    #[test]
    fn round_trips_and_skips_incompressible_data() {
        let text: Vec<u8> = (0..100_000u32).flat_map(|index| (index / 7).to_le_bytes()).collect();
        for len in [1, 100, SAMPLE_BYTES, SAMPLE_BYTES + 1, text.len()] {
            let Some(compressed) = compress_bytes(&text[..len]) else {
                assert!(len < 100, "{len} bytes do not compress");
                continue;
            };
            assert!(compressed.len() < len);
            let mut restored = vec![0; len];
            assert!(decompress(&compressed, &mut restored) && restored == text[..len]);
            assert!(
                !decompress(&compressed, &mut vec![0; len + 1])
                    && !decompress(&compressed, &mut vec![0; len - 1])
            );
            assert!(!decompress(&compressed[..compressed.len() - 1], &mut restored));
        }
        let mut noise = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        assert!(compress_bytes(&noise).is_none());
        // The sample from the middle is compressible, but the piece as a whole is not.
        noise[(1 << 19) - SAMPLE_BYTES..(1 << 19) + SAMPLE_BYTES].fill(7);
        assert!(compress_bytes(&noise).is_none());
        assert!(!decompress(&noise[..5000], &mut vec![0; 1 << 20]), "invalid input must be rejected");
    }
}
