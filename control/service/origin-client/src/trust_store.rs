//! The certificate authorities of the host.

use std::sync::LazyLock;

use crate::install_tls_provider;

/// Returns whether the host trusts no authority, as in a minimal container. Clients must then be built without the
/// trust store: `reqwest` refuses an empty one, also for plain HTTP. They still verify every certificate.
pub(crate) fn is_empty() -> bool {
    static IS_EMPTY: LazyLock<bool> = LazyLock::new(|| {
        install_tls_provider();
        reqwest::Client::builder().build().is_err()
    });
    *IS_EMPTY
}
