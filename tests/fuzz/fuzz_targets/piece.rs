//! Fuzzes coded pieces. All levels must agree on any input, and must restore what they encode.
#![no_main]

use libfuzzer_sys::fuzz_target;

use velo_simd::{Effort, Kernels, Level, PieceCoder};

fn decode(coders: &mut [PieceCoder], coded: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut results = coders.iter_mut().map(|coder| {
        let mut plain = vec![0; len];
        coder.decode(coded, &mut plain).ok().map(|()| plain)
    });
    let first = results.next().flatten();
    assert!(results.all(|result| result == first));
    first
}

fuzz_target!(|bytes: &[u8]| {
    let [low, high, mode, ref rest @ ..] = *bytes else { return };
    let number = usize::from(u16::from_le_bytes([low, high]));
    let mut coders: Vec<_> = Level::ALL.into_iter().flat_map(Kernels::at).map(PieceCoder::new).collect();
    decode(&mut coders, rest, number << (mode & 3));
    if rest.is_empty() || mode & 4 == 0 {
        return;
    }

    // The input is an alphabet. Random draws from it have no repetitions, so LZ4 does not win.
    let mut state = u64::from(mode);
    let draws = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        rest[(state >> 33) as usize % rest.len()]
    });
    let plain: Vec<u8> = draws.take(number << (mode & 3)).collect();
    let effort = if mode & 8 == 0 { Effort::Fast } else { Effort::Dense };
    let encoder = usize::from(mode >> 4) % coders.len();
    let Some((_, coded)) = coders[encoder].encode(&plain, effort) else { return };
    let mut coded = coded.to_vec();
    assert!(decode(&mut coders, &coded, plain.len()).as_ref() == Some(&plain));
    for [low, high, byte] in rest.as_chunks().0.iter().take(4) {
        let at = usize::from(u16::from_le_bytes([*low, *high])) % coded.len();
        coded[at] = *byte;
    }
    decode(&mut coders, &coded, plain.len());
});
