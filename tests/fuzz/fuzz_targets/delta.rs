//! Fuzzes the delta parser and the body decoder. A body must give the same result for any read size.
#![no_main]

use std::convert::Infallible;

use libfuzzer_sys::fuzz_target;
use velo_object::{BlobId, Delta, DeltaBuilder, SizedBlob};

const BASE_BYTES: usize = 70_000;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(delta) = Delta::parse(bytes, bytes.len() as u64) {
        let bodies: u64 = delta.changed().iter().map(|piece| piece.body().end - piece.body().start).sum();
        assert!(bodies < bytes.len() as u64);
    }
    [false, true].into_iter().for_each(|has_segments| apply_body(bytes, has_segments));
});

/// Uses the input as the only body of a valid delta.
fn apply_body(bytes: &[u8], has_segments: bool) {
    let base: Vec<u8> = (0..BASE_BYTES).map(|at| (at / 7) as u8).collect();
    let target = SizedBlob { blob: BlobId::of(b"whatever it makes"), size_bytes: BASE_BYTES as u64 + 1000 };
    let mut builder = DeltaBuilder::default();
    if bytes.len() > 1 << 20 {
        return;
    }
    builder.push(0, bytes.len(), *target.blob.as_bytes());
    let named = SizedBlob { blob: BlobId::of(&base), size_bytes: BASE_BYTES as u64 };
    let (delta, _) = if has_segments {
        builder.finish_segments(vec![named; 2], target)
    } else {
        builder.finish(named, target, 512)
    };
    let Ok(body) = delta.open(&delta.changed()[0], bytes) else { return };
    let apply = |part_bytes: usize| {
        let mut made = vec![0; target.size_bytes as usize];
        for (at, part) in made.chunks_mut(part_bytes).enumerate() {
            let Ok(()) = body.apply(at * part_bytes, part, |_, from, to| {
                let existing = base.get(from as usize..).unwrap_or_default();
                let len = existing.len().min(to.len());
                to[..len].copy_from_slice(&existing[..len]);
                to[len..].fill(0);
                Ok::<_, Infallible>(())
            });
        }
        made
    };
    assert!(apply(usize::MAX) == apply(999));
}
