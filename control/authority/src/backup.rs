//! The encrypted backup of an authority.
//!
//! Format, version 1: `VELOBAK1`; Argon2id's memory (KiB), passes and lanes as little-endian u32; a 16-byte
//! salt; a 12-byte nonce; then the contents (postcard), encrypted by ChaCha20-Poly1305 with the header as
//! associated data. The 64 MiB and 3 passes follow the second recommendation of RFC 9106.

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use velo_socket::Member;

use super::AuthorityError;

const MAGIC: &[u8; 8] = b"VELOBAK1";
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const LANES: u32 = 1;
const HEADER_BYTES: usize = 8 + 12 + 16 + 12;
/// Maximum Argon2 memory that a backup may demand.
const MAX_MEMORY_KIB: u32 = 1 << 20;

/// The plaintext of a backup.
#[derive(Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) key: String,
    pub(super) certificate: String,
    /// Written by earlier releases, and not restored.
    pub(super) tokens: Option<Vec<u8>>,
    pub(super) revoked: Option<Vec<u8>>,
    /// Seeds for a machine that is new to the cluster.
    pub(super) members: Vec<Member>,
}

fn malformed(reason: &str) -> AuthorityError {
    AuthorityError::Malformed { what: "the backup".to_owned(), reason: reason.to_owned() }
}

fn derive_key(header: &[u8], passphrase: &str) -> Result<LessSafeKey, AuthorityError> {
    let parameter =
        |offset: usize| u32::from_le_bytes(header[offset..offset + 4].try_into().expect("4 bytes"));
    let memory = parameter(8);
    let passes = parameter(12);
    let lanes = parameter(16);
    if memory > MAX_MEMORY_KIB || passes > 64 || lanes > 16 {
        return Err(malformed("the Argon2 parameters exceed the supported limits"));
    }
    let params = Params::new(memory, passes, lanes, Some(32)).map_err(|e| malformed(&e.to_string()))?;
    let mut bytes = [0; 32];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(passphrase.as_bytes(), &header[20..36], &mut bytes)
        .map_err(|e| malformed(&e.to_string()))?;
    Ok(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &bytes).expect("32 bytes")))
}

pub(super) fn seal(contents: &Contents, passphrase: &str) -> Result<Vec<u8>, AuthorityError> {
    if passphrase.is_empty() {
        return Err(malformed("the passphrase is empty"));
    }
    let mut header = MAGIC.to_vec();
    [MEMORY_KIB, PASSES, LANES]
        .iter()
        .for_each(|parameter| header.extend_from_slice(&parameter.to_le_bytes()));
    let mut random = [0; 28];
    getrandom::fill(&mut random).map_err(|e| malformed(&e.to_string()))?;
    header.extend_from_slice(&random);
    let mut sealed = postcard::to_vec(contents).expect("plain data");
    derive_key(&header, passphrase)?
        .seal_in_place_append_tag(nonce(&header), Aad::from(&header), &mut sealed)
        .map_err(|_| malformed("it could not be encrypted"))?;
    Ok([header, sealed].concat())
}

pub(super) fn open(backup: &[u8], passphrase: &str) -> Result<Contents, AuthorityError> {
    let (header, sealed) =
        backup.split_at_checked(HEADER_BYTES).ok_or_else(|| malformed("it is too short"))?;
    if &header[..8] != MAGIC {
        return Err(malformed("it is not a Velo backup, or has an unsupported version"));
    }
    let mut sealed = sealed.to_vec();
    let opened = derive_key(header, passphrase)?
        .open_in_place(nonce(header), Aad::from(header), &mut sealed)
        .map_err(|_| AuthorityError::Passphrase)?;
    postcard::from_bytes(opened).map_err(|_| malformed("its contents cannot be read"))
}

fn nonce(header: &[u8]) -> Nonce {
    Nonce::try_assume_unique_for_key(&header[36..48]).expect("12 bytes")
}
