//! Statements with the signature of the node (or the authority) that made them.
//!
//! The signature covers `DOMAIN ‖ 0 ‖ body`, so a statement of one kind cannot pass for another. The body is
//! stored as received, so a node forwards it byte for byte.

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use velo_object::NodeId;

/// A kind of statement.
pub trait Statement: Serialize + DeserializeOwned {
    /// Names the kind and its version; part of what is signed.
    const DOMAIN: &'static str;
}

/// An invalid key or statement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The key is not an ed25519 key in PKCS#8.
    #[error("not an ed25519 key in PKCS#8")]
    Key,
    /// The signature is invalid.
    #[error("a statement does not have a valid signature of {0}")]
    Signature(NodeId),
    /// The body cannot be decoded.
    #[error("a statement signed by {0} cannot be read")]
    Body(NodeId),
}

/// A key that signs.
pub struct Signer(Ed25519KeyPair);

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Signer({})", self.public().short())
    }
}

impl Signer {
    /// Reads a PKCS#8 PEM.
    ///
    /// # Errors
    /// [`SignatureError::Key`].
    pub fn from_pem(pem: &[u8]) -> Result<Self, SignatureError> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(pem).map_err(|_| SignatureError::Key)?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der());
        Ok(Self(pair.map_err(|_| SignatureError::Key)?))
    }

    /// The public key.
    pub fn public(&self) -> NodeId {
        let bytes = self.0.public_key().as_ref().try_into().expect("an ed25519 public key has 32 bytes");
        NodeId::from_bytes(bytes)
    }

    /// Signs a statement.
    pub fn sign<T: Statement>(&self, statement: &T) -> Signed {
        let body = postcard::to_vec(statement).expect("statements are plain data");
        let signature = self.0.sign(&signing_input(T::DOMAIN, &body)).as_ref().to_vec();
        Signed { signer: self.public(), body, signature }
    }

    /// Derives a deterministic secret for `purpose` from the private key.
    pub fn derive_secret(&self, purpose: &str) -> [u8; 32] {
        // Ed25519 signatures are deterministic. This signature never leaves the process.
        let signature = self.0.sign(&signing_input("velo/secret/1", purpose.as_bytes()));
        blake3::derive_key("velo 2026-12 secret of a node", signature.as_ref())
    }
}

fn signing_input(domain: &str, body: &[u8]) -> Vec<u8> {
    [domain.as_bytes(), &[0], body].concat()
}

/// Number of signatures in one batch verification.
pub const BATCH: usize = 256;

/// Verifies statements in batches, which halves the time, and returns each with its signer. If a batch fails,
/// its statements are verified individually.
pub fn open_all<T: Statement>(
    statements: &[Signed],
    batch: usize,
) -> Vec<Result<(NodeId, T), SignatureError>> {
    let mut opened = Vec::with_capacity(statements.len());
    for chunk in statements.chunks(batch.max(1)) {
        let batch_valid = chunk.len() > 1 && verify_batch(chunk, T::DOMAIN);
        opened.extend(chunk.iter().map(|signed| {
            let statement = if batch_valid { signed.decode_unverified() } else { signed.open() };
            statement.map(|statement| (signed.signer, statement))
        }));
    }
    opened
}

/// Decodes statements. A statement's flag is true if its signature is already verified; the remaining
/// signatures are verified in batches.
pub fn open_unless_verified<T: Statement>(
    statements: Vec<(Signed, bool)>,
) -> Vec<Result<(T, Signed), SignatureError>> {
    let unchecked: Vec<Signed> =
        statements.iter().filter(|(_, checked)| !checked).map(|(signed, _)| signed.clone()).collect();
    let mut opened = open_all::<T>(&unchecked, BATCH).into_iter();
    let read = |(signed, checked): (Signed, bool)| {
        let statement = if checked {
            signed.decode_unverified()
        } else {
            let opened = opened.next().unwrap_or(Err(SignatureError::Signature(signed.signer)));
            opened.map(|(_, statement)| statement)
        };
        statement.map(|statement| (statement, signed))
    };
    statements.into_iter().map(read).collect()
}

fn verify_batch(statements: &[Signed], domain: &str) -> bool {
    let mut keys = Vec::with_capacity(statements.len());
    let mut signatures = Vec::with_capacity(statements.len());
    let mut last = None;
    for signed in statements {
        // Decompressing a key is expensive, and consecutive statements often have the same signer.
        let key = match last {
            Some((signer, key)) if signer == signed.signer => Ok(key),
            _ => ed25519_dalek::VerifyingKey::from_bytes(signed.signer.as_bytes()),
        };
        let signature = ed25519_dalek::Signature::from_slice(&signed.signature);
        let (Ok(key), Ok(signature)) = (key, signature) else { return false };
        last = Some((signed.signer, key));
        keys.push(key);
        signatures.push(signature);
    }
    let messages: Vec<Vec<u8>> =
        statements.iter().map(|signed| signing_input(domain, &signed.body)).collect();
    let messages: Vec<&[u8]> = messages.iter().map(Vec::as_slice).collect();
    ed25519_dalek::verify_batch(&messages, &signatures, &keys).is_ok()
}

/// A statement with its signature. It is untrusted until [`Signed::open`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    /// The claimed signer.
    pub signer: NodeId,
    #[serde(with = "serde_bytes")]
    body: Vec<u8>,
    #[serde(with = "serde_bytes")]
    signature: Vec<u8>,
}

impl Signed {
    /// Checks the signature and reads the statement.
    ///
    /// # Errors
    /// [`SignatureError`].
    pub fn open<T: Statement>(&self) -> Result<T, SignatureError> {
        UnparsedPublicKey::new(&ED25519, self.signer.as_bytes())
            .verify(&signing_input(T::DOMAIN, &self.body), &self.signature)
            .map_err(|_| SignatureError::Signature(self.signer))?;
        self.decode_unverified()
    }

    /// Decodes the statement without verifying its signature.
    pub fn decode_unverified<T: Statement>(&self) -> Result<T, SignatureError> {
        match postcard::take_from_bytes(&self.body) {
            Ok((statement, [])) => Ok(statement),
            _ => Err(SignatureError::Body(self.signer)),
        }
    }

    /// Like [`Signed::open`], but requires this signer.
    ///
    /// # Errors
    /// [`SignatureError`].
    pub fn open_by<T: Statement>(&self, signer: NodeId) -> Result<T, SignatureError> {
        if self.signer != signer {
            return Err(SignatureError::Signature(signer));
        }
        self.open()
    }

    /// Returns a hash of signer, signature and body.
    pub fn digest(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.signer.as_bytes()).update(&self.signature).update(&self.body);
        *hasher.finalize().as_bytes()
    }

    /// Returns the encoded size.
    pub fn encoded_bytes(&self) -> usize {
        postcard::to_vec(self).map_or(0, |bytes| bytes.len())
    }

    /// Bytes of the body.
    pub fn body_bytes(&self) -> usize {
        self.body.len()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A signer with a new key.
    pub fn signer() -> Signer {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
        Signer::from_pem(pair.serialize_pem().as_bytes()).expect("an ed25519 key")
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct One(u32);
    impl Statement for One {
        const DOMAIN: &'static str = "one";
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Two(u32);
    impl Statement for Two {
        const DOMAIN: &'static str = "two";
    }

    #[test]
    fn a_failed_batch_rejects_only_invalid_signatures() {
        let signers: Vec<Signer> = (0..10).map(|_| signer()).collect();
        let mut statements: Vec<Signed> =
            (0..).zip(&signers).map(|(n, signer)| signer.sign(&One(n))).collect();
        let good = |statements: &[Signed]| -> Vec<bool> {
            open_all::<One>(statements, 4).iter().map(Result::is_ok).collect()
        };
        assert_eq!(good(&statements), [true; 10]);
        assert_eq!(open_all::<One>(&statements, 4)[9], Ok((signers[9].public(), One(9))));
        assert!(open_all::<Two>(&statements, 4).iter().all(Result::is_err), "another kind");
        statements[5].body = vec![9];
        statements[8].signature.truncate(10);
        let expected: Vec<bool> = (0..10).map(|n| n != 5 && n != 8).collect();
        assert_eq!(good(&statements), expected);
    }

    #[test]
    fn only_unverified_statements_are_verified() {
        let signer = signer();
        let good = signer.sign(&One(1));
        let bad = Signed { body: vec![2], ..good.clone() };
        let read = open_unless_verified::<One>(vec![
            (good.clone(), false),
            (bad.clone(), true),
            (bad, false),
            (good, true),
        ]);
        let read: Vec<Option<u32>> = read.into_iter().map(|read| Some(read.ok()?.0.0)).collect();
        assert_eq!(read, [Some(1), Some(2), None, Some(1)]);
        assert_eq!(signer.derive_secret("a"), signer.derive_secret("a"));
        assert_ne!(signer.derive_secret("a"), signer.derive_secret("b"));
    }

    #[test]
    fn forged_statements_are_rejected() {
        let (signer, other) = (signer(), signer());
        let signed = signer.sign(&One(7));
        assert_eq!(signed.open::<One>(), Ok(One(7)));
        assert_eq!(signed.open_by::<One>(signer.public()), Ok(One(7)));
        assert!(signed.open::<Two>().is_err(), "another kind");
        assert!(signed.open_by::<One>(other.public()).is_err(), "another signer");
        assert!(Signed { signer: other.public(), ..signed.clone() }.open::<One>().is_err());
        assert!(Signed { body: vec![8], ..signed.clone() }.open::<One>().is_err());
        assert!(Signed { signature: vec![], ..signed }.open::<One>().is_err());
        assert!(Signer::from_pem(b"no key").is_err());
    }
}
