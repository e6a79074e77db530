//! The file of bearer tokens, which the gateway reloads when it changes.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq as _;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use super::auth::validate_principal_name;

/// Minimum length of a bearer token, in characters.
const TOKEN_CHARACTERS_MIN: usize = 16;
/// Interval at which the file is read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A bearer token and its principal. Only the token's digest is kept.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct BearerToken {
    pub(super) principal: Arc<str>,
    digest: [u8; 32],
}

/// The tokens that are valid now. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct BearerTokens(watch::Sender<Vec<BearerToken>>);

impl BearerTokens {
    /// Loads a file with a name and a token on each line. Empty lines and lines that start with `#` are ignored.
    ///
    /// # Errors
    /// Fails if the file cannot be read, if a line is invalid, or if the file has no tokens.
    pub(crate) fn load(path: &Path) -> io::Result<Self> {
        let tokens = read_tokens(path).map_err(io::Error::other)?;
        if tokens.is_empty() {
            return Err(io::Error::other(format!("{} has no token", path.display())));
        }
        Ok(Self(watch::Sender::new(tokens)))
    }

    /// Applies each change of the file that two consecutive reads find, because a single read may see a partial write.
    pub(crate) async fn reload_on_change(self, path: PathBuf) {
        let mut handled = Ok(self.0.borrow().clone());
        let mut previous = handled.clone();
        loop {
            sleep(RELOAD_INTERVAL).await;
            let path = path.clone();
            let Ok(current) = spawn_blocking(move || read_tokens(&path)).await else { return };
            if current == previous && current != handled {
                match &current {
                    Ok(tokens) => {
                        self.0.send_replace(tokens.clone());
                        tracing::info!(count = tokens.len(), "reloaded the bearer tokens");
                    }
                    Err(reason) => tracing::warn!("the previous bearer tokens stay valid: {reason}"),
                }
                handled = previous;
            }
            previous = current;
        }
    }

    pub(super) fn find(&self, token: &str) -> Option<BearerToken> {
        let digest = token_digest(token.trim());
        // Compare all tokens in constant time, so that the timing reveals nothing.
        let mut found = None;
        for known in &*self.0.borrow() {
            if bool::from(known.digest.ct_eq(&digest)) {
                found = Some(known.clone());
            }
        }
        found
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<BearerToken>> {
        self.0.subscribe()
    }
}

fn read_tokens(path: &Path) -> Result<Vec<BearerToken>, String> {
    let text = fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let mut tokens: Vec<BearerToken> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let invalid = |what: &str| format!("{}, line {number}: {what}", path.display());
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            [first, ..] if first.starts_with('#') => {}
            [_, token] if token.len() < TOKEN_CHARACTERS_MIN => {
                return Err(invalid(&format!(
                    "a token must have at least {TOKEN_CHARACTERS_MIN} characters"
                )));
            }
            [name, token] => {
                validate_principal_name(name).map_err(|reason| invalid(&reason))?;
                let digest = token_digest(token);
                if tokens.iter().any(|known| known.digest == digest && *known.principal != *name) {
                    return Err(invalid("another name has this token"));
                }
                tokens.push(BearerToken { principal: name.into(), digest });
            }
            _ => return Err(invalid("expected a name and a token")),
        }
    }
    Ok(tokens)
}

fn token_digest(token: &str) -> [u8; 32] {
    digest(&SHA256, token.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}
