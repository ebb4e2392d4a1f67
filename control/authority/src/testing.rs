//! Keys for tests.

use velo_peers::signed::Signer;

/// A signer with a new key.
pub fn signer() -> Signer {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
    Signer::from_pem(pair.serialize_pem().as_bytes()).expect("an ed25519 key")
}
