//! The cryptography provider of all TLS connections.

use rustls::crypto::CryptoProvider;

/// Returns the provider. It uses ring, like the cluster secret and the repository's encryption, so that the programs
/// need no second cryptography library in C.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, as docs/security.md states"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes [`provider`] the default of this process, for HTTP clients, which do not choose one.
pub fn install_as_default() {
    // This fails only if it is already installed.
    let _ = provider().install_default();
}
