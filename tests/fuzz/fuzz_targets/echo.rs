//! Decodes arbitrary echoes, with and without a valid hash. A reply must never be larger than its request.
#![no_main]

use std::sync::LazyLock;

use velo_peers::membership::{Echo, EchoKind, GossipKey, Keyring};
use velo_peers::signed::Signer;

const KEY: [u8; 32] = [1; 32];

static KEYRING: LazyLock<Keyring> = LazyLock::new(|| {
    // An ed25519 key whose seed is all zeros.
    let label = "PRIVATE KEY";
    let seed = "A".repeat(42);
    let pem = format!("-----BEGIN {label}-----\nMC4CAQAwBQYDK2VwBCIEIA{seed}\n-----END {label}-----\n");
    let authority = Signer::from_pem(pem.as_bytes()).expect("a key");
    let key = authority.sign(&GossipKey { cluster: [0; 32], epoch: 1, revoked_serial: 0, key: KEY });
    let mut keyring = Keyring::default();
    assert!(keyring.merge(&key, &[0; 32], authority.public(), 0, 0));
    assert!(Echo::open(&keyring, &with_header(&[0; 35]), 0).is_some(), "the header has changed");
    keyring
});

fn with_header(body: &[u8]) -> Vec<u8> {
    let hash = blake3::keyed_hash(&blake3::derive_key("velo 2026-12 gossip echo", &KEY), body);
    [&b"VGE1\x01\0\0\0"[..], hash.as_bytes(), body].concat()
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    for datagram in [bytes.to_vec(), with_header(bytes)] {
        let Some(echo) = Echo::open(&KEYRING, &datagram, 0) else { continue };
        let seal = |echo: Echo| echo.seal(&KEYRING, 0).expect("a key");
        assert_eq!(Echo::open(&KEYRING, &seal(echo), 0), Some(echo));
        assert!(seal(Echo { kind: EchoKind::Reply, ..echo }).len() <= datagram.len());
    }
});
