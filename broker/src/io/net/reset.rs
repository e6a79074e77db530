//! Stateless resets: how clients and peers learn at once that a broker has restarted.
//!
//! A broker that was killed and started again does not know its old connections. But the other sides still
//! send on them, and would do so until their idle timeout. With QUIC's stateless reset, one packet ends an
//! old connection, if the new process can make the token that the old process promised. So the key for the
//! tokens is not random at each start. It lies in the data directory, and stays when certificates are renewed.
//!
//! File `resets` in the data directory: a file of sections (see [`sequor_wal::sections`]) with one section, which
//! holds 32 random bytes.
//!
//! Connection ids are plain random bytes. Ids with a built-in check would make the new process ignore packets
//! with the old ids.

use std::{sync::Arc, time::Duration};

use quinn::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig,
    crypto::{CryptoError, HmacKey},
};
use rustls::crypto::{SecureRandom, ring, tls13::HkdfExpander};
use sequor_transport::crypto;
use sequor_wal::{
    Disk, Haste,
    sections::{File, FileError, Section},
};

/// Shortest time between two resets: zero. All clients of a restarted broker should hear of the restart at
/// once, and a client without an answer waits longer before each retry. A reset is smaller than the packet
/// that it answers, so nobody can use resets to flood a third party.
const RESET_INTERVAL: Duration = Duration::ZERO;
const SALT: &[u8] = b"sequor stateless reset, version 1";
const FILE: &str = "resets";
/// Length of the secret in the file. Bytes.
const SECRET_BYTES: usize = 32;
/// Length of a connection id. Bytes.
const ID_BYTES: usize = 8;
const SIGNATURE_BYTES: usize = 32;

/// Makes reset tokens. Every process with the same data directory makes the same tokens.
struct ResetKey(Box<dyn HkdfExpander>);

/// Makes connection ids.
struct RandomIds(&'static dyn SecureRandom);

/// Gives an endpoint a token key that stays the same after a restart.
///
/// # Errors
///
/// The key could not be written at the first start.
pub(in crate::io) fn keep_key(config: &mut EndpointConfig, disk: &dyn Disk) -> Result<(), FileError> {
    let suite = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().expect("a suite of TLS 1.3");
    let key = ResetKey(suite.hkdf_provider.extract_from_secret(Some(SALT), &secret(disk)?));
    config.reset_key(Arc::new(key));
    config.min_reset_interval(RESET_INTERVAL);
    config.cid_generator(|| Box::new(RandomIds(crypto::random())));
    Ok(())
}

/// The secret of this data directory. A damaged one is replaced: without it, the others notice a restart later.
fn secret(disk: &dyn Disk) -> Result<Vec<u8>, FileError> {
    let known = File::load(disk, FILE).ok().flatten().and_then(|file| file.sections.into_iter().next());
    if let Some(known) = known.filter(|section| section.len() == SECRET_BYTES) {
        return Ok(known.content().to_vec());
    }
    let mut drawn = vec![0; SECRET_BYTES];
    crypto::random().fill(&mut drawn).expect("the system gave random bytes when this process started");
    File { sections: vec![Section::new(1, drawn.clone())] }.save(disk, FILE, &Haste::at_once())?;
    Ok(drawn)
}

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; ID_BYTES];
        self.0.fill(&mut id).expect("the system gave random bytes when this process started");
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
    fn expand(&self, about: &[&[u8]], out: &mut [u8]) {
        self.0.expand_slice(about, out).expect("32 bytes are within what SHA-256 can expand to");
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        self.expand(&[b"token", data], signature_out);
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
