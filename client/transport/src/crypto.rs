//! The cryptographic algorithms of all connections. They are pinned, so that a library update cannot change them
//! silently.
//!
//! | | algorithm | reason |
//! |---|---|---|
//! | key exchange | X25519 | secp384r1, which rustls would prefer, needs many times the CPU time |
//! | feature `post-quantum` | X25519MLKEM768, else X25519 | recorded traffic stays secret from quantum computers |
//! | cipher | AES-128-GCM | mandatory in TLS 1.3, and slightly faster than AES-256 |
//!
//! Measured throughput of AES-128 versus AES-256: 0.74 versus 0.70 GB/s with packets of 1,440 bytes, and 1.43 versus
//! 1.30 GB/s with packets of 6,400 bytes. These are medians of ten alternating runs with OpenSSL on a busy machine, and
//! their ranges overlap.
//!
//! The crypto provider is *ring* by default. The `post-quantum` feature selects AWS-LC, which takes longer to build.
//! The two interoperate: a peer without the post-quantum key exchange negotiates X25519.

use std::sync::Arc;

#[cfg(feature = "post-quantum")]
use rustls::crypto::aws_lc_rs as library;
#[cfg(not(feature = "post-quantum"))]
use rustls::crypto::ring as library;
use rustls::crypto::{CryptoProvider, SecureRandom};

/// Returns the crypto provider for all TLS configurations of clients and brokers.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![library::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![
            #[cfg(feature = "post-quantum")]
            library::kx_group::X25519MLKEM768,
            library::kx_group::X25519,
        ],
        ..default_crypto_provider()
    })
}

/// Returns a cryptographically secure random number generator, backed by the operating system.
#[must_use]
pub fn random() -> &'static dyn SecureRandom {
    default_crypto_provider().secure_random
}

#[allow(
    deprecated,
    reason = "rustls deprecates its ring provider because it has no post-quantum key exchange; the `post-quantum` \
         feature provides one"
)]
fn default_crypto_provider() -> CryptoProvider {
    library::default_provider()
}
