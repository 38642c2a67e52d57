//! The rustls crypto provider of all connections.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

/// Returns the provider. It is passed to each configuration instead of being installed as the process-wide default.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring_provider()));
    Arc::clone(&PROVIDER)
}

/// rustls deprecates this provider because it has no post-quantum key exchange.
#[expect(deprecated, reason = "aws-lc-rs slows the start of each shim; see docs/internals/decisions.md")]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
