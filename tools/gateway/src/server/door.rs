//! Who may come in.
//!
//! | the gateway listens | who may come in |
//! |---|---|
//! | on the loopback address, without tokens | the programs of this machine, and web pages from it |
//! | anywhere, with TLS and tokens | who has one of the tokens |
//!
//! A token has a name, and the name has rules: see `callers.rs`.
//!
//! A browser carries a request of any web page to the loopback address. Its headers give that away: `Origin` names the
//! page, `Sec-Fetch-Site` says that it is of another site, and `Host` has the name under which it knows this machine.

use std::{
    fs, io,
    net::IpAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use ring::digest::{SHA256, digest};
use sequor_client::protocol::{ADMINISTRATOR, limits::CLIENT_NAME_BYTES_MAX};
use subtle::ConstantTimeEq as _;

use crate::{server::{callers::Caller, refusal::{Missing, Refusal}}, page};

/// Shortest token. Characters.
const TOKEN_CHARACTERS_MIN: usize = 16;
/// Headers of a request, together. Bytes.
const HEADER_BYTES_MAX: usize = 32 << 10;
/// Headers that a web page may send.
const ASKED: &str = "authorization, content-type, if-none-match, producer-id, producer-epoch, producer-seq, stream-seq, \
                     stream-ttl, stream-expires-at, stream-closed, stream-forked-from, stream-fork-offset, \
                     stream-fork-sub-offset, fencing-token, record-key, record-key-field";
/// Headers that a web page may see.
const SHOWN: &str = "etag, location, producer-epoch, producer-seq, producer-expected-seq, producer-received-seq, \
                     stream-next-offset, stream-up-to-date, stream-cursor, stream-closed, stream-ttl, stream-expires-at, \
                     stream-sse-data-encoding";

/// Here a browser says whether a request comes from a page of another site, and what the answer is for.
const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const PURPOSE: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Decides who may come in. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Door {
    /// None: only this machine.
    tokens: Option<Arc<Vec<Token>>>,
}

/// A token that opens the door. Only its digest is kept.
#[derive(Debug)]
struct Token {
    name: Arc<str>,
    digest: [u8; 32],
}

/// Who is at the other end of a connection. Each of its requests has it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guest(Arc<AtomicBool>);

impl Guest {
    /// The client has authenticated, or does not need to. Its connection may stay open.
    pub(crate) fn welcome(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_welcome(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Door {
    /// Reads a file with a name and a token in each line. Empty lines and those that begin with `#` are left out.
    ///
    /// # Errors
    /// If the file cannot be read, or a line has another form.
    pub(crate) fn with_tokens(path: &Path) -> io::Result<Self> {
        let mut tokens: Vec<Token> = Vec::new();
        let unread = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        for (number, line) in fs::read_to_string(path).map_err(unread)?.lines().enumerate() {
            let wrong = |what: &str| {
                let text = format!("{}, line {}: {what}", path.display(), number + 1);
                io::Error::new(io::ErrorKind::InvalidData, text)
            };
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                [first, ..] if first.starts_with('#') => {}
                [_, token] if token.len() < TOKEN_CHARACTERS_MIN => {
                    return Err(wrong(&format!("a token has at least {TOKEN_CHARACTERS_MIN} characters")));
                }
                [ADMINISTRATOR, _] => {
                    return Err(wrong(
                        "no gateway asks for an administrator: give the program a name of its own",
                    ));
                }
                [name, _] if name.len() > CLIENT_NAME_BYTES_MAX || name.contains(char::is_control) => {
                    return Err(wrong(&format!(
                        "a name has at most {CLIENT_NAME_BYTES_MAX} bytes, and no control characters"
                    )));
                }
                [name, token] => {
                    let digest = digest_of(token);
                    if tokens.iter().any(|known| known.digest == digest && *known.name != *name) {
                        return Err(wrong("another name has this token"));
                    }
                    tokens.push(Token { name: name.into(), digest });
                }
                _ => return Err(wrong("it has to be a name and a token")),
            }
        }
        if tokens.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} has no token", path.display()),
            ));
        }
        Ok(Self { tokens: Some(Arc::new(tokens)) })
    }

    /// Whose token a request has.
    fn caller(&self, headers: &HeaderMap) -> Result<Option<Caller>, Refusal> {
        let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        if bytes > HEADER_BYTES_MAX {
            return Err(Refusal::new(
                431,
                format!("the headers of a request have at most {HEADER_BYTES_MAX} bytes"),
            ));
        }
        if !self.has_tokens() {
            return self.is_of_this_machine(headers).map(|()| None);
        }
        let refused = |text| Err(Refusal::new(401, text).with("www-authenticate", "Bearer"));
        let given = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Some((scheme, token)) = given.and_then(|value| value.split_once(' ')) else {
            return refused("this gateway wants a token: `Authorization: Bearer TOKEN`");
        };
        match self.owner(token) {
            Some(caller) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(caller)),
            _ => refused("this token is not known here"),
        }
    }

    pub(crate) fn has_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Whose token this is.
    pub(crate) fn owner(&self, token: &str) -> Option<Caller> {
        let digest = digest_of(token.trim());
        // All of them are compared, so that the time tells nothing.
        let mut caller = None;
        for known in self.tokens.iter().flat_map(|tokens| tokens.iter()) {
            if bool::from(known.digest.ct_eq(&digest)) {
                caller = Some(Caller(Arc::clone(&known.name)));
            }
        }
        caller
    }

    /// Keeps web pages of other machines out of a gateway without tokens.
    pub(crate) fn is_open_to(&self, request: &mut Request) -> Result<(), Refusal> {
        name_host(request);
        if self.has_tokens() { Ok(()) } else { self.is_of_this_machine(request.headers()) }
    }

    fn is_of_this_machine(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        if let Some(host) = text(header::HOST)
            && !is_loopback(host)
        {
            return Err(Refusal::new(
                421,
                format!(
                    "without tokens, this gateway is for its own machine, and not for {}",
                    host.escape_debug()
                ),
            ));
        }
        let is_foreign = match text(header::ORIGIN) {
            Some(origin) => !is_own_origin(origin),
            // A page that loads an image or a script names no origin. Who follows a link may see what is there.
            None => {
                text(SITE).is_some_and(|site| site == "cross-site")
                    && text(PURPOSE).is_none_or(|purpose| purpose != "document")
            }
        };
        if is_foreign {
            let text = "without tokens, this gateway is for web pages of its own machine alone";
            return Err(Refusal::new(403, text));
        }
        Ok(())
    }

    /// Whether a web page may see the answers. Who needs a token cannot be abused by a page that has none.
    fn welcomes(&self, origin: &HeaderValue) -> bool {
        self.tokens.is_some() || origin.to_str().is_ok_and(is_own_origin)
    }

    /// A browser fetches the page before anybody can type a token into it.
    fn needs_no_token(&self, path: &str) -> bool {
        has_own_token(path) || self.has_tokens() && page::is_file(path)
    }

    /// Lets a request in, or not, and adds to each answer what browsers need to know.
    pub(crate) async fn guard(
        &self,
        guest: &Guest,
        mut request: Request,
        answer: impl AsyncFnOnce(Request, Option<Caller>) -> Response,
    ) -> Response {
        name_host(&mut request);
        let origin = request.headers().get(header::ORIGIN).cloned();
        // A browser asks first, and without a token. The answer is the same for all paths.
        let is_question = request.method() == Method::OPTIONS;
        let has_number = request.headers().contains_key("producer-id");
        let caller = self.caller(request.headers());
        let name = caller.as_ref().ok().cloned().flatten();
        let mut response = match caller {
            _ if is_question => StatusCode::NO_CONTENT.into_response(),
            Err(refusal) if !self.needs_no_token(request.uri().path()) => refusal.into_response(),
            caller => {
                if caller.is_ok() {
                    guest.welcome();
                }
                if let Some(caller) = &name {
                    tracing::debug!("{} {} by {}", request.method(), request.uri().path(), caller.0);
                }
                answer(request, name.clone()).await
            }
        };
        // To the official producers, 403 means a newer epoch: they would take the next one again and again.
        let missing = response.extensions().get::<Missing>().filter(|_| !has_number);
        if missing.zip(name).is_some_and(|(missing, Caller(name))| missing.client == *name) {
            *response.status_mut() = StatusCode::FORBIDDEN;
        }
        let headers = response.headers_mut();
        // A stream may be a page with scripts, and whoever opens it may have more rights than its writer. Only the
        // gateway's own page brings another policy.
        let sandbox = HeaderValue::from_static("default-src 'none'; sandbox");
        headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(sandbox);
        let mut add = |name, value: &'static str| headers.insert(name, HeaderValue::from_static(value));
        add(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        add(HeaderName::from_static("cross-origin-resource-policy"), "cross-origin");
        if is_question {
            add(header::ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, PUT, POST, DELETE");
            add(header::ACCESS_CONTROL_ALLOW_HEADERS, ASKED);
            add(header::ACCESS_CONTROL_MAX_AGE, "600");
        }
        if let Some(origin) = origin.filter(|origin| self.welcomes(origin)) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(SHOWN));
            headers.append(header::VARY, HeaderValue::from_static("origin"));
        }
        response
    }
}

/// HTTP/2 has the host elsewhere.
fn name_host(request: &mut Request) {
    let authority = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok());
    if let Some(host) = authority.filter(|_| !request.headers().contains_key(header::HOST)) {
        request.headers_mut().insert(header::HOST, host);
    }
}

/// Whether a path is for workers, who show the token of their wake, or for everybody. Whoever asks there has the
/// gateway's own rights. So it has to be one of these paths as a whole.
fn has_own_token(path: &str) -> bool {
    let path = path.strip_prefix("/v1/stream/__ds/").unwrap_or_default();
    matches!(
        path.split('/').collect::<Vec<_>>()[..],
        ["jwks.json"] | ["subscriptions", _, "callback" | "ack" | "release"]
    )
}

fn digest_of(token: &str) -> [u8; 32] {
    digest(&SHA256, token.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn is_own_origin(origin: &str) -> bool {
    origin.split_once("://").is_some_and(|(_, host)| is_loopback(host))
}

/// Whether a host, with or without a port, is this machine.
fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    let is_local_name =
        name.eq_ignore_ascii_case("localhost") || name.to_ascii_lowercase().ends_with(".localhost");
    is_local_name || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_its_own() {
        for own in
            ["localhost", "LOCALHOST:4437", "127.0.0.1:80", "[::1]:4437", "127.8.8.8", "app.localhost:3000"]
        {
            assert!(is_loopback(own), "{own}");
        }
        for other in
            ["", "example.com", "localhost.example.com:4437", "10.0.0.1", "127.0.0.1.nip.io", "[::2]"]
        {
            assert!(!is_loopback(other), "{other}");
        }
        assert!(
            is_own_origin("http://localhost:3000")
                && !is_own_origin("null")
                && !is_own_origin("https://evil.example")
        );
    }

    #[test]
    fn a_token_has_a_name() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "# who\nshop 0123456789abcdef\n\nweb fedcba9876543210\n").unwrap();
        let door = Door::with_tokens(file.path()).unwrap();
        let ask = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            door.caller(&headers)
                .map(|caller| caller.unwrap().0.to_string())
                .map_err(|refusal| refusal.status())
        };
        assert_eq!(ask("Bearer fedcba9876543210"), Ok("web".to_owned()));
        assert_eq!(ask("bearer 0123456789abcdef"), Ok("shop".to_owned()));
        for bad in ["Bearer fedcba987654321", "Basic fedcba9876543210", "fedcba9876543210", "Bearer "] {
            assert_eq!(ask(bad), Err(401), "{bad}");
        }
        for (bad, said) in [
            ("shop short", "line 1"),
            ("shop 0123456789abcdef\nweb 0123456789abcdef", "line 2: another name has this token"),
        ] {
            fs::write(&file, bad).unwrap();
            assert!(Door::with_tokens(file.path()).unwrap_err().to_string().contains(said));
        }
    }
}
