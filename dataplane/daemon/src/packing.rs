//! Pieces that cross zones, compressed where that pays. One that is sent with fewer bytes than it has is one block of LZ4.

use std::os::unix::fs::FileExt as _;

use velo_fabric::ServedContent;

/// A part from the middle is tried first: most of what is large does not compress.
const SAMPLE_BYTES: usize = 32 << 10;

/// Faster than this, in bytes per second, the link is less narrow than the compression.
pub(crate) const FAST: u64 = 250_000_000;

/// The block, if it saves an eighth at least.
pub(crate) fn pack(content: &ServedContent, len: u32) -> Option<Vec<u8>> {
    let len = len as usize;
    let mut piece = vec![0; len.min(SAMPLE_BYTES)];
    read(content, (len - piece.len()) / 2, &mut piece)?;
    let mut packed = shorter(&piece)?;
    if piece.len() < len {
        piece = vec![0; len];
        read(content, 0, &mut piece)?;
        packed = shorter(&piece)?;
    }
    Some(packed)
}

fn read(content: &ServedContent, from: usize, to: &mut [u8]) -> Option<()> {
    match content {
        ServedContent::Bytes(bytes) => to.copy_from_slice(bytes.get(from..from + to.len())?),
        ServedContent::File { file, offset_bytes } => {
            file.read_exact_at(to, offset_bytes + from as u64).ok()?;
        }
    }
    Some(())
}

fn shorter(bytes: &[u8]) -> Option<Vec<u8>> {
    let packed = lz4_flex::block::compress(bytes);
    (packed.len() < bytes.len() - bytes.len() / 8).then_some(packed)
}

/// Fills `piece` with what a block holds. False where it holds anything else.
pub(crate) fn unpack(packed: &[u8], piece: &mut [u8]) -> bool {
    lz4_flex::block::decompress_into(packed, piece).is_ok_and(|len| len == piece.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(bytes: &[u8]) -> Option<Vec<u8>> {
        pack(&ServedContent::Bytes(bytes.to_vec().into()), bytes.len() as u32)
    }

    #[test]
    fn what_compresses_comes_back_and_what_does_not_is_left_alone() {
        let text: Vec<u8> = (0..100_000u32).flat_map(|at| (at / 7).to_le_bytes()).collect();
        for len in [1, 100, SAMPLE_BYTES, SAMPLE_BYTES + 1, text.len()] {
            let Some(packed) = of(&text[..len]) else {
                assert!(len < 100, "{len} bytes do not compress");
                continue;
            };
            assert!(packed.len() < len);
            let mut back = vec![0; len];
            assert!(unpack(&packed, &mut back) && back == text[..len]);
            assert!(!unpack(&packed, &mut vec![0; len + 1]) && !unpack(&packed, &mut vec![0; len - 1]));
            assert!(!unpack(&packed[..packed.len() - 1], &mut back));
        }
        let mut noise = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        assert!(of(&noise).is_none());
        // Only its middle compresses.
        noise[(1 << 19) - SAMPLE_BYTES..(1 << 19) + SAMPLE_BYTES].fill(7);
        assert!(of(&noise).is_none());
        assert!(!unpack(&noise[..5000], &mut vec![0; 1 << 20]), "garbage does no harm");
    }
}
