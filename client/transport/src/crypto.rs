//! The cryptography of every connection, by name, so that no update of a library changes it unseen.
//!
//! | | | why |
//! |---|---|---|
//! | key exchange | X25519 | secp384r1, which rustls would put first, takes many times its processor time |
//! | with the feature `post-quantum` | X25519MLKEM768, else X25519 | what is recorded today stays secret from the quantum computers of later |
//! | cipher | AES-128-GCM | every TLS 1.3 has it; a little faster than AES-256, see below |
//!
//! AES-128 is a little faster: 0.74 GB/s against 0.70 in packets of 1,440 bytes, 1.43 against 1.30 in packets of 6,400.
//! These are medians of ten runs each in turn, with OpenSSL on a busy machine; the ranges overlap, and single runs say
//! nothing.
//!
//! Without the feature *ring* computes it all; with it AWS-LC does, which takes longer to build. Both understand each
//! other: whoever lacks the post-quantum exchange gets the other one.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, SecureRandom};

#[cfg(feature = "post-quantum")]
use rustls::crypto::aws_lc_rs as library;
#[cfg(not(feature = "post-quantum"))]
use rustls::crypto::ring as library;

/// What every TLS configuration of clients and brokers is built with.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![library::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![
            #[cfg(feature = "post-quantum")]
            library::kx_group::X25519MLKEM768,
            library::kx_group::X25519,
        ],
        ..defaults()
    })
}

/// Random bytes from the operating system, good enough for keys.
#[must_use]
pub fn random() -> &'static dyn SecureRandom {
    defaults().secure_random
}

#[allow(
    deprecated,
    reason = "rustls calls its provider on ring deprecated because it has no post-quantum exchange; who needs that one has \
              the feature"
)]
fn defaults() -> CryptoProvider {
    library::default_provider()
}
