//! The cryptography that all connections use.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

/// What goes into rustls's configurations.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring_provider()));
    Arc::clone(&PROVIDER)
}

/// rustls advises against this provider because it has no key exchange that withstands quantum computers.
#[expect(deprecated, reason = "the other provider takes far longer to build; see docs/decisions.md")]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
