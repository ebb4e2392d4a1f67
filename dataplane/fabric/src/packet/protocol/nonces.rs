//! Unpredictable numbers that prove the receipt of a datagram. Knowing some of them does not help to guess
//! others.

/// The nonce generator of one path: a keyed BLAKE3 hash of a counter.
pub(super) struct Nonces {
    key: [u8; 32],
    count: u64,
}

impl Nonces {
    /// Derives the generator of a path from the endpoint's secret `key`.
    pub(super) fn new(key: &[u8; 32], number: u32, id: u64) -> Self {
        let path = [u64::from(number), id].map(u64::to_le_bytes);
        Self { key: *blake3::keyed_hash(key, path.as_flattened()).as_bytes(), count: 0 }
    }

    pub(super) fn next(&mut self) -> u64 {
        self.count += 1;
        let hash = blake3::keyed_hash(&self.key, &self.count.to_le_bytes());
        u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
    }
}

impl std::fmt::Debug for Nonces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Nonces(…)")
    }
}
