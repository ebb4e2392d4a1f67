//! Encodes and decodes responses as the coded pieces of `velo_simd`.

use std::borrow::Cow;

use velo_fabric::ReadKind;
use velo_fabric::pool::Buffer;
use velo_simd::{Codec, Effort, PieceCoder};

/// Returns the response to a read of this kind, or `None` if coding saves too little.
pub(super) fn encode<'a>(
    coder: &'a mut PieceCoder,
    read_kind: ReadKind,
    max_effort: Effort,
    plain: &[u8],
) -> Option<(Codec, Cow<'a, [u8]>)> {
    let effort = if read_kind == ReadKind::CodedDense { max_effort } else { Effort::Fast };
    coder.encode(plain, effort).map(|(codec, coded)| (codec, coded.into()))
}

/// A verifier's decoder.
#[derive(Default)]
pub(crate) struct Decoder {
    coder: PieceCoder,
    response: Vec<u8>,
}

impl Decoder {
    /// Replaces a coded response of `len` bytes with its piece, and returns the length of the result.
    ///
    /// A response that does not decode stays as it is, and its hash decides. A plain response is short too if
    /// the blob is smaller than the receiver assumed.
    pub(crate) fn decode(
        &mut self,
        read_kind: ReadKind,
        buffer: &mut Buffer,
        len: usize,
        piece_len: usize,
    ) -> usize {
        if !read_kind.permits_coding() || len >= piece_len {
            return len;
        }
        buffer.as_ref()[..len].clone_into(&mut self.response);
        buffer.set_len(piece_len);
        if self.coder.decode(&self.response, buffer.as_mut()).is_err() {
            buffer.set_len(len);
            buffer.as_mut().copy_from_slice(&self.response);
        }
        buffer.as_ref().len()
    }
}

#[cfg(test)]
mod tests {
    use velo_fabric::pool::Pool;

    use super::*;

    #[test]
    fn responses_round_trip_and_others_stay_unchanged() {
        let text: Vec<u8> = (0..10_000u32).flat_map(|index| (index / 7).to_le_bytes()).collect();
        let mut noise = vec![0; 5000];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let pool = Pool::new(1 << 20).expect("memory");
        for read_kind in [ReadKind::CodedFast, ReadKind::CodedDense] {
            let encode = |plain| {
                encode(&mut PieceCoder::default(), read_kind, Effort::Dense, plain)
                    .map(|(_, coded)| coded.to_vec())
            };
            let decode = |response: &[u8], piece_len| {
                let mut buffer = pool.take().expect("a buffer");
                buffer.set_len(response.len());
                buffer.as_mut().copy_from_slice(response);
                let len = Decoder::default().decode(read_kind, &mut buffer, response.len(), piece_len);
                buffer.as_ref()[..len].to_vec()
            };
            let coded = encode(&text).expect("compressible");
            assert!(decode(&coded, text.len()) == text);
            assert!(decode(&coded, text.len() + 1) == coded && decode(&coded, text.len() - 1) == coded);
            let truncated = &coded[..coded.len() - 1];
            assert!(decode(truncated, text.len()) == truncated);
            assert!(encode(&noise).is_none() && decode(&noise, 1 << 20) == noise);
        }
    }
}
