//! Fuzzes the difference code: any two arrays round-trip, and no input makes the decoder panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use velo_simd::{DifferenceEncoder, Differences, ValueWidth};

fuzz_target!(|bytes: &[u8]| {
    if let Ok(differences) = Differences::decode(bytes, 256) {
        differences.apply(0, &mut [0; 256]);
    }
    let len = bytes.len() / 8 * 4;
    let base = &bytes[..len];
    let new = &bytes[len..2 * len];
    let mut encoder = DifferenceEncoder::default();
    for width in [ValueWidth::One, ValueWidth::Two, ValueWidth::Four] {
        let mut code = Vec::new();
        let mut result = base.to_vec();
        encoder.encode(width, base, new, &mut code);
        Differences::decode(&code, len).expect("a valid code").apply(0, &mut result);
        assert!(result == new);
        if let [position, mask, ..] = *bytes {
            let position = usize::from(position) % code.len();
            code[position] ^= mask;
            Differences::decode(&code, len).iter().for_each(|damaged| damaged.apply(0, &mut result));
        }
    }
});
