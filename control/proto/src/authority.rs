//! The message that copies the cluster's certificate authority to another member.

use serde::{Deserialize, Serialize};

/// The longest key and the longest certificate, in bytes.
const MAX_PEM_BYTES: usize = 16 << 10;

/// The key and certificate of the authority. They prove their own authenticity, so the sender does not
/// matter.
#[derive(Clone, Serialize, Deserialize)]
pub struct AuthorityCopy {
    /// The key, in PEM.
    pub key: String,
    /// The certificate, in PEM.
    pub certificate: String,
}

impl AuthorityCopy {
    pub(crate) fn within_limits(&self) -> bool {
        self.key.len().max(self.certificate.len()) <= MAX_PEM_BYTES
    }
}

impl std::fmt::Debug for AuthorityCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorityCopy")
    }
}
