//! QUIC stateless resets (RFC 9000, section 10.3), by which clients and peers learn immediately that a broker has
//! restarted.
//!
//! A broker that was killed and restarted does not know its old connections. The remote ends would keep sending on them
//! until their idle timeout. A stateless reset ends an old connection with one packet, provided that the new process
//! can derive the token that the old process issued. So the token key is not regenerated at each start. It is stored in
//! the data directory, and survives certificate renewals.
//!
//! The secret for the reset tokens is in the file `resets`: a section file (see [`sequor_wal::sections_file`]) with one
//! section of 32 random bytes.
//!
//! Connection IDs are plain random bytes. With self-validating IDs, the new process would ignore packets that carry the
//! old ones.

use std::{sync::Arc, time::Duration};

use quinn::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig,
    crypto::{CryptoError, HmacKey},
};
use rustls::crypto::{SecureRandom, ring, tls13::HkdfExpander};
use sequor_transport::crypto;
use sequor_wal::{
    Disk, IoPriority,
    sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
};

/// Minimum interval between two resets: zero. All clients of a restarted broker should learn of the restart
/// immediately, because a client that gets no response backs off. A reset is smaller than the packet that triggers it,
/// so it cannot be used for an amplification attack.
const RESET_INTERVAL: Duration = Duration::ZERO;
const SALT: &[u8] = b"sequor stateless reset, version 1";
pub(crate) const RESET_SECRET_FILE: &str = "resets";
/// Length of the secret in the file, in bytes.
const SECRET_BYTES: usize = 32;
/// Length of a connection ID, in bytes.
const ID_BYTES: usize = 8;
const SIGNATURE_BYTES: usize = 32;

/// Derives reset tokens. Every process on the same data directory derives the same tokens.
struct ResetKey(Box<dyn HkdfExpander>);

/// Generates random connection IDs.
struct RandomCidGenerator(&'static dyn SecureRandom);

/// Configures an endpoint with a reset key that persists across restarts.
///
/// # Errors
///
/// Fails if a new secret cannot be written.
pub(in crate::io) fn configure_reset_key(
    config: &mut EndpointConfig,
    disk: &dyn Disk,
) -> Result<(), MultiSectionFileError> {
    let suite = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().expect("a suite of TLS 1.3");
    let key = ResetKey(suite.hkdf_provider.extract_from_secret(Some(SALT), &load_or_create_secret(disk)?));
    config.reset_key(Arc::new(key));
    config.min_reset_interval(RESET_INTERVAL);
    config.cid_generator(|| Box::new(RandomCidGenerator(crypto::random())));
    Ok(())
}

/// Loads or creates the stateless reset secret of this data directory. A corrupt secret is replaced; the only cost is
/// that remote ends take longer to notice this one restart.
fn load_or_create_secret(disk: &dyn Disk) -> Result<Vec<u8>, MultiSectionFileError> {
    let stored = MultiSectionFile::load(disk, RESET_SECRET_FILE)
        .ok()
        .flatten()
        .and_then(|file| file.sections.into_iter().next());
    if let Some(stored) = stored.filter(|section| section.len() == SECRET_BYTES) {
        return Ok(stored.content().to_vec());
    }

    let mut generated = vec![0; SECRET_BYTES];
    crypto::random()
        .fill(&mut generated)
        .expect("the random number generator worked when this process started");
    MultiSectionFile { sections: vec![FileSection::new(1, generated.clone())] }.save(
        disk,
        RESET_SECRET_FILE,
        &IoPriority::high(),
    )?;
    Ok(generated)
}

impl ConnectionIdGenerator for RandomCidGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; ID_BYTES];
        self.0.fill(&mut id).expect("the random number generator worked when this process started");
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

impl ResetKey {
    fn hkdf_expand(&self, info: &[&[u8]], out: &mut [u8]) {
        self.0.expand_slice(info, out).expect("32 bytes are within what SHA-256 can expand to");
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        self.hkdf_expand(&[b"token", data], signature_out);
    }

    fn signature_len(&self) -> usize {
        SIGNATURE_BYTES
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let mut expected = [0; SIGNATURE_BYTES];
        self.sign(data, &mut expected);
        if signature == expected { Ok(()) } else { Err(CryptoError) }
    }
}
