//! Fuzzes `unpack`. A valid delta must have its declared length, round-trip, and agree with `apply`.
#![no_main]

use libfuzzer_sys::fuzz_target;

use velo_simd::{Compression, Packer, apply, pack, packed_len, unpack};

const MAX_BYTES: usize = 1 << 20;

fuzz_target!(|bytes: &[u8]| {
    // zstd must round-trip, and must respect the length limit after one byte is corrupted.
    let mut packed = Vec::new();
    Packer::new(Compression::Zstd).pack(bytes, &mut packed);
    assert!(unpack(&packed, MAX_BYTES).as_deref() == Ok(bytes));
    if let [at, corrupted, ..] = *bytes {
        let at = usize::from(at) % packed.len();
        packed[at] = corrupted;
        assert!(unpack(&packed, bytes.len()).map_or(0, |delta| delta.len()) <= bytes.len());
    }

    let Ok(delta) = unpack(bytes, MAX_BYTES) else { return };
    assert_eq!(packed_len(bytes), Ok(delta.len() as u64));
    assert!(unpack(&pack(&delta), MAX_BYTES).as_ref() == Ok(&delta));
    let mut content = vec![0; delta.len()];
    apply(bytes, &mut content).expect("it unpacks, so it applies");
    assert!(content == delta);
});
