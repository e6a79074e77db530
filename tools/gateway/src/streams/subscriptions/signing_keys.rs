//! The secrets that all gateways of a cluster share: the key that signs webhooks, and the key for worker tokens. The
//! first gateway that needs them generates them and stores them in the cluster.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use ring::{
    digest::{SHA256, digest},
    hmac,
    rand::SystemRandom,
    signature::{Ed25519KeyPair, KeyPair as _},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    server::error_response::HttpError,
    streams::{StreamStore, postcard_value},
};

/// The key under which the secrets are stored.
const KEY: &str = "streams/secrets";

/// The secrets in their stored form.
#[derive(Serialize, Deserialize)]
struct StoredSecrets {
    /// The webhook signing key, in PKCS #8 format.
    signing: Vec<u8>,
    tokens: [u8; 32],
}

/// The parsed keys that sign webhooks and worker tokens.
#[derive(Debug)]
pub(super) struct Keyring {
    signing: Ed25519KeyPair,
    tokens: hmac::Key,
}

impl StreamStore {
    /// Loads the cluster's secrets, generating them on first use.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(super) async fn keyring(&self) -> Result<Keyring, HttpError> {
        loop {
            // Always read the secrets with the gateway's own permissions, not the caller's.
            let kv = self.as_gateway().kv();
            if let Some(item) = kv.get(KEY).await.map_err(HttpError::from_read_error)? {
                let stored: StoredSecrets = postcard_value(&item)?;
                let signing = Ed25519KeyPair::from_pkcs8(&stored.signing);
                let signing = signing.map_err(|error| HttpError::corrupt_value(&item, &error))?;
                return Ok(Keyring { signing, tokens: hmac::Key::new(hmac::HMAC_SHA256, &stored.tokens) });
            }
            let rng_error = |_| HttpError::new(500, "the system's random number generator failed");
            let signing = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(rng_error)?;
            let tokens = ring::rand::generate(&SystemRandom::new()).map_err(rng_error)?.expose();
            let stored = StoredSecrets { signing: signing.as_ref().to_vec(), tokens };
            let value = postcard::to_stdvec(&stored).expect("the secrets are serializable");
            // Another gateway may race with this one. The first create wins, and the loop reads the winner's secrets.
            kv.create(KEY, value).await.map_err(HttpError::from_write_error)?;
        }
    }
}

impl Keyring {
    /// Returns the ID (`kid`) of the signing key.
    pub(super) fn key_id(&self) -> String {
        let digest = digest(&SHA256, self.signing.public_key().as_ref());
        format!("ds_{}", BASE64_URL_SAFE_NO_PAD.encode(&digest.as_ref()[..12]))
    }

    /// Returns the public key as a JSON Web Key Set (RFC 7517), for webhook receivers.
    pub(super) fn jwks(&self) -> Value {
        let x = BASE64_URL_SAFE_NO_PAD.encode(self.signing.public_key().as_ref());
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": self.key_id(), "use": "sig", "alg": "EdDSA", "x": x});
        json!({"keys": [key]})
    }

    /// Returns the `Webhook-Signature` header for a body.
    pub(super) fn sign(&self, body: &str, seconds: i64) -> String {
        let signature = self.signing.sign(format!("{seconds}.{body}").as_bytes());
        let signature = BASE64_URL_SAFE_NO_PAD.encode(signature.as_ref());
        format!("t={seconds},kid={},ed25519={signature}", self.key_id())
    }

    /// Returns the token that a worker must present for one generation of a subscription.
    pub(super) fn token(&self, subscription: &str, generation: u64) -> String {
        let tag = hmac::sign(&self.tokens, format!("{generation}/{subscription}").as_bytes());
        format!("{generation}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag.as_ref()))
    }

    /// Verifies a worker token and returns its generation.
    ///
    /// # Errors
    /// Returns 401 if the token is missing or not valid for this subscription.
    pub(super) fn verify_token(&self, subscription: &str, token: Option<&str>) -> Result<u64, HttpError> {
        let read = || {
            let (generation, tag) = token?.split_once('.')?;
            let (generation, tag) = (generation.parse().ok()?, BASE64_URL_SAFE_NO_PAD.decode(tag).ok()?);
            let text = format!("{generation}/{subscription}");
            hmac::verify(&self.tokens, text.as_bytes(), &tag).ok().map(|()| generation)
        };
        read().ok_or_else(|| {
            HttpError::with_code(
                401,
                "TOKEN_INVALID",
                "the worker must present the token that it received with its wake",
            )
        })
    }
}
