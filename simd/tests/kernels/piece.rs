//! Coded pieces: the choice of the codec, equal bytes at all levels, the format, and malformed input.

use velo_simd::{Codec, Effort, PieceCoder};

use crate::guarded::Guarded;
use crate::support::{bytes, levels};

/// Returns `len` bytes of roughly normal weights, in the format that `convert` makes of the bits of an fp32.
fn weights<const N: usize>(seed: u64, len: usize, convert: fn(u32) -> [u8; N]) -> Vec<u8> {
    let random = bytes(seed, 8 * len.div_ceil(N));
    let values = random.chunks(8).map(|random| {
        random.as_chunks().0.iter().map(|pair| f32::from(i16::from_le_bytes(*pair))).sum::<f32>() / 7e5
    });
    values.flat_map(|value| convert(value.to_bits())).take(len).collect()
}

fn bf16(bits: u32) -> [u8; 2] {
    ((bits >> 16) as u16).to_le_bytes()
}

fn fp16(bits: u32) -> [u8; 2] {
    ((bits >> 16 & 0x8000 | (bits << 1 >> 14).saturating_sub(112 << 10)) as u16).to_le_bytes()
}

fn fp8(bits: u32) -> [u8; 1] {
    [(bits >> 24 & 0x80 | (bits << 1 >> 21).saturating_sub(110 << 3)) as u8]
}

fn text(len: usize) -> Vec<u8> {
    (0..)
        .flat_map(|line| format!("served request {} with status 200\n", line * 37).into_bytes())
        .take(len)
        .collect()
}

fn coders() -> Vec<PieceCoder> {
    levels().into_iter().map(PieceCoder::new).collect()
}

/// Checks that all levels agree and restore `plain`.
fn round_trip(plain: &[u8], effort: Effort) -> Option<(Codec, Vec<u8>)> {
    let encode =
        |coder: &mut PieceCoder| coder.encode(plain, effort).map(|(codec, coded)| (codec, coded.to_vec()));
    let expected = encode(&mut PieceCoder::default());
    for mut coder in coders() {
        assert!(encode(&mut coder) == expected, "the levels differ for {} bytes", plain.len());
        if let Some((_, coded)) = &expected {
            let mut restored = vec![0xa5; plain.len()];
            assert_eq!(coder.decode(coded, &mut restored), Ok(()));
            assert!(restored == plain && coded.len() < plain.len());
        }
    }
    expected
}

#[test]
fn floats_are_found_in_every_format_and_at_every_offset() {
    let len = 300_001;
    for (name, plain, percent) in [
        ("bf16", weights(1, len, bf16), 67),
        ("fp32", weights(2, len, u32::to_le_bytes), 84),
        ("fp16", weights(3, len, fp16), 87),
        ("fp8", weights(4, len, fp8), 88),
        ("bf16 as fp32", weights(5, len, |bits| (bits & 0xffff_0000).to_le_bytes()), 41),
    ] {
        for offset in 0..4 {
            let (codec, coded) = round_trip(&plain[offset..], Effort::Fast).expect(name);
            assert_eq!(codec, Codec::Floats, "{name}");
            assert!(coded.len() * 100 <= len * percent, "{name} at {offset}: {} bytes", coded.len());
        }
    }
}

#[test]
fn other_content_gets_a_general_codec_or_none() {
    let codec = |plain: &[u8], effort| round_trip(plain, effort).map(|(codec, _)| codec);
    for len in [1000, 16_384, 16_385, 1 << 20] {
        assert_eq!(codec(&text(len), Effort::Fast), Some(Codec::Lz4));
        assert_eq!(codec(&text(len), Effort::Dense), Some(Codec::Zstd));
        assert_eq!(codec(&bytes(1, len), Effort::Dense), None);
    }
    assert!((0..8).all(|len| codec(&vec![0; len], Effort::Dense).is_none()));
}

#[test]
fn any_distribution_and_length_round_trips() {
    let mut float_pieces = 0;
    for seed in 0..200 {
        let len = if seed % 10 == 0 { (128 << 10) - 4 + seed / 10 } else { 4090 + seed * 37 };
        let alphabet = bytes(!seed as u64, 1 + seed % 90);
        let mut plain = bytes(seed as u64, len);
        for byte in plain.iter_mut().step_by(1 << (seed % 3)) {
            *byte = alphabet[(usize::from(*byte).pow(2) * alphabet.len()) >> 16];
        }
        float_pieces += usize::from(matches!(round_trip(&plain, Effort::Fast), Some((Codec::Floats, _))));
    }
    assert!(float_pieces > 100, "{float_pieces}");
}

/// These bytes follow the description of the format, and never change.
#[test]
fn the_golden_piece_decodes() {
    let coded = [
        &[1, 2, 1, 0xaa][..],
        // Mantissas with their signs, as literals.
        &[0, 0x00, 0x01, 0x80, 0xfe, 0x02],
        // Exponents with the codes 1, 2, 3, 0, 0; then 0, 1; then a literal.
        &[2, 2, 2, 0, 127, 128, 126],
        &(!0b11010u64).to_le_bytes(),
        &0b00110u64.to_le_bytes(),
        &[1, 1, 0, 120],
        &(!1u64).to_le_bytes(),
        &[255, 0xbb],
    ]
    .concat();
    for mut coder in coders() {
        let mut plain = [0; 12];
        assert_eq!(coder.decode(&coded, &mut plain), Ok(()));
        assert_eq!(plain, [0xaa, 0x80, 0x3f, 0x00, 0xc0, 0x40, 0x3f, 0xff, 0x7f, 0x01, 0x3c, 0xbb]);
    }
}

#[test]
fn malformed_pieces_are_rejected_within_their_memory() {
    let len = 4201;
    let mut input = Guarded::new(len);
    let mut output = Guarded::new(len + 1);
    let mut coders = coders();
    let mut decode = |coded: &[u8], len| {
        let input = input.tail(coded.len());
        let output = output.tail(len);
        input.copy_from_slice(coded);
        let results: Vec<_> =
            coders.iter_mut().map(|coder| coder.decode(input, output).map(|()| output.to_vec())).collect();
        assert!(results.iter().all(|result| *result == results[0]), "the levels differ");
        results[0].is_ok()
    };
    for (plain, effort) in [
        (weights(1, len, bf16), Effort::Fast),
        (weights(2, len, u32::to_le_bytes), Effort::Fast),
        (weights(3, len, fp16), Effort::Fast),
        (text(len), Effort::Fast),
        (text(len), Effort::Dense),
    ] {
        let (_, mut coded) = round_trip(&plain, effort).expect("compressible");
        assert!(!decode(&coded, len - 1) && !decode(&coded, len + 1));
        assert!(!decode(&[&coded[..], &[1]].concat(), len), "a trailing byte");
        for (at, random) in bytes(7, coded.len()).into_iter().enumerate() {
            assert!(!decode(&coded[..at], len), "truncated to {at}");
            for byte in [0, 0xff, random, coded[at]] {
                coded[at] = byte;
                decode(&coded, len);
            }
        }
    }
}
