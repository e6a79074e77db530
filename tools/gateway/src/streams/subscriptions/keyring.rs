//! The secrets of all gateways of a cluster: the key that signs webhooks, and the one that makes tokens for workers.
//! The first gateway that needs them draws them, and writes them into a key of the cluster.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use ring::{
    digest::{SHA256, digest},
    hmac,
    rand::SystemRandom,
    signature::{Ed25519KeyPair, KeyPair as _},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{server::refusal::Refusal, streams::{Streams, postcard_value}};

/// Where they lie.
const KEY: &str = "streams/secrets";

/// The secrets, as they are written.
#[derive(Serialize, Deserialize)]
struct Written {
    /// PKCS #8.
    signing: Vec<u8>,
    tokens: [u8; 32],
}

/// The secrets, ready for use.
#[derive(Debug)]
pub(super) struct Keyring {
    signing: Ed25519KeyPair,
    tokens: hmac::Key,
}

impl Streams {
    /// The secrets of this cluster.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(super) async fn keyring(&self) -> Result<Keyring, Refusal> {
        loop {
            // They are the gateway's, whoever asks.
            let kv = self.keeper().kv();
            if let Some(item) = kv.get(KEY).await.map_err(Refusal::unread)? {
                let written: Written = postcard_value(&item)?;
                let signing = Ed25519KeyPair::from_pkcs8(&written.signing);
                let signing = signing.map_err(|error| Refusal::unreadable(&item, &error))?;
                return Ok(Keyring { signing, tokens: hmac::Key::new(hmac::HMAC_SHA256, &written.tokens) });
            }
            let unlucky = |_| Refusal::new(500, "this machine gives no random numbers");
            let signing = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(unlucky)?;
            let tokens = ring::rand::generate(&SystemRandom::new()).map_err(unlucky)?.expose();
            let written = Written { signing: signing.as_ref().to_vec(), tokens };
            let value = postcard::to_stdvec(&written).expect("secrets have a postcard form");
            // Another gateway may do the same. One of them is first.
            kv.create(KEY, value).await.map_err(Refusal::unwritten)?;
        }
    }
}

impl Keyring {
    /// The name of the signing key.
    pub(super) fn key_id(&self) -> String {
        let digest = digest(&SHA256, self.signing.public_key().as_ref());
        format!("ds_{}", BASE64_URL_SAFE_NO_PAD.encode(&digest.as_ref()[..12]))
    }

    /// The public key, as receivers of webhooks look it up.
    pub(super) fn public(&self) -> Value {
        let x = BASE64_URL_SAFE_NO_PAD.encode(self.signing.public_key().as_ref());
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": self.key_id(), "use": "sig", "alg": "EdDSA", "x": x});
        json!({"keys": [key]})
    }

    /// The header `Webhook-Signature` of a body.
    pub(super) fn sign(&self, body: &str, seconds: i64) -> String {
        let signature = self.signing.sign(format!("{seconds}.{body}").as_bytes());
        let signature = BASE64_URL_SAFE_NO_PAD.encode(signature.as_ref());
        format!("t={seconds},kid={},ed25519={signature}", self.key_id())
    }

    /// What a worker has to show for one generation of a subscription.
    pub(super) fn token(&self, subscription: &str, generation: u64) -> String {
        let tag = hmac::sign(&self.tokens, format!("{generation}/{subscription}").as_bytes());
        format!("{generation}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag.as_ref()))
    }

    /// The generation that a token is for.
    ///
    /// # Errors
    /// 401 if it is none of this subscription.
    pub(super) fn generation(&self, subscription: &str, token: Option<&str>) -> Result<u64, Refusal> {
        let read = || {
            let (generation, tag) = token?.split_once('.')?;
            let (generation, tag) = (generation.parse().ok()?, BASE64_URL_SAFE_NO_PAD.decode(tag).ok()?);
            let text = format!("{generation}/{subscription}");
            hmac::verify(&self.tokens, text.as_bytes(), &tag).ok().map(|()| generation)
        };
        read().ok_or_else(|| {
            Refusal::coded(401, "TOKEN_INVALID", "the worker has to show the token that came with its wake")
        })
    }
}
