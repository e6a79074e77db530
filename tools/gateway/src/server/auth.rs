//! Authentication of HTTP requests, and the CORS policy.
//!
//! | the gateway listens | allowed clients |
//! |---|---|
//! | on loopback, without bearer tokens | programs on this machine, and web pages served from it |
//! | anywhere, with TLS, and with bearer tokens or a client CA | clients with a token, or with a certificate of that CA |
//!
//! Each token or certificate belongs to a principal, whose ACL applies: see `per_principal_clients.rs`.
//!
//! A browser lets any web page send requests to the loopback address. The gateway detects such requests by their
//! headers: `Origin` names the page, `Sec-Fetch-Site` marks the request as cross-site, and `Host` has the name under
//! which the page reached this machine.

use std::{
    collections::HashSet,
    future::pending,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use sequor_client::protocol::{ADMINISTRATOR, limits::CLIENT_NAME_BYTES_MAX};

use super::{
    bearer_tokens::{BearerToken, BearerTokens},
    connection_table::ConnectionOwner,
    error_response::{HttpError, MissingPermission},
    per_principal_clients::AuthenticatedUser,
    shared_limit::{Owner, ShareExceeded},
};

/// Maximum total size of a request's headers, in bytes.
const HEADER_BYTES_MAX: usize = 32 << 10;
/// The request headers that a web page may send.
const CORS_ALLOWED_HEADERS: &str = "authorization, content-type, if-none-match, producer-id, producer-epoch, \
                     producer-seq, fencing-token, record-key, record-key-field, idempotency-key";
/// The response headers that a web page may read.
const CORS_EXPOSED_HEADERS: &str = "etag, producer-epoch, producer-seq, producer-expected-seq, \
                     producer-received-seq, stream-next-offset, stream-up-to-date, stream-cursor";

/// The fetch metadata header in which a browser states whether a request is cross-site.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Authenticates requests. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Authenticator {
    /// `None` if the gateway has neither bearer tokens nor a client CA, and serves only this machine.
    tokens: Option<BearerTokens>,
}

/// Records whether a connection has authenticated. Shared by all requests of the connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionAuth {
    /// `None` if clients do not have to authenticate.
    owner: Option<Arc<ConnectionOwner>>,
    /// The principal of the client's certificate.
    pub(crate) certificate_user: Option<AuthenticatedUser>,
    used_tokens: Arc<Mutex<HashSet<BearerToken>>>,
}

/// Checks that a gateway can act on behalf of a principal with this name.
pub(super) fn validate_principal_name(name: &str) -> Result<(), String> {
    if name == ADMINISTRATOR {
        return Err("a gateway cannot act as the administrator: give the program its own name".into());
    }
    if name.is_empty() || name.len() > CLIENT_NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(format!(
            "a name must have at most {CLIENT_NAME_BYTES_MAX} bytes, and no control characters"
        ));
    }
    Ok(())
}

impl ConnectionAuth {
    pub(super) fn new(certificate_user: Option<AuthenticatedUser>, owner: Option<ConnectionOwner>) -> Self {
        let auth = Self { owner: owner.map(Arc::new), certificate_user, used_tokens: Arc::default() };
        if let Some(user) = &auth.certificate_user {
            let _reported_with_each_request = auth.admit(user);
        }
        auth
    }

    fn used_tokens(&self) -> MutexGuard<'_, HashSet<BearerToken>> {
        self.used_tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the principal of the client's certificate, unless a foreign web page has sent the request: a browser
    /// presents its certificate for any page.
    pub(crate) fn certificate_user_for_request(&self, headers: &HeaderMap) -> Option<AuthenticatedUser> {
        let is_foreign = match headers.get(SEC_FETCH_SITE) {
            Some(site) => site != "same-origin" && site != "none",
            None => headers.contains_key(header::ORIGIN),
        };
        self.certificate_user.clone().filter(|_| !is_foreign)
    }

    /// Records that the client has authenticated, so that its connection may stay open.
    ///
    /// # Errors
    /// Fails if the connection has no user yet, and this one has its whole share of the connections.
    pub(crate) fn admit(&self, user: &AuthenticatedUser) -> Result<(), ShareExceeded> {
        self.owner.as_ref().map_or(Ok(()), |owner| owner.assign(user))
    }

    /// Returns the user whose shares the connection counts against.
    pub(super) fn owner(&self) -> Owner {
        self.owner.as_ref()?.user()
    }

    /// Returns whether the client was admitted, or does not have to authenticate.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.owner.as_ref().is_none_or(|owner| owner.is_assigned())
    }
}

impl Authenticator {
    /// Returns an authenticator that requires one of these tokens, or a client certificate.
    pub(crate) fn new(tokens: BearerTokens) -> Self {
        Self { tokens: Some(tokens) }
    }

    /// Authenticates a request by its headers. Returns `None` for a local request to a gateway without tokens.
    fn authenticate(
        &self,
        connection: &ConnectionAuth,
        headers: &HeaderMap,
    ) -> Result<Option<AuthenticatedUser>, HttpError> {
        let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        if bytes > HEADER_BYTES_MAX {
            return Err(HttpError::new(
                431,
                format!("the request headers exceed the limit of {HEADER_BYTES_MAX} bytes"),
            ));
        }

        if !self.is_required() {
            return self.check_local_request(headers).map(|()| None);
        }
        if !headers.contains_key(header::AUTHORIZATION)
            && let Some(certified) = connection.certificate_user_for_request(headers)
        {
            return Ok(Some(certified));
        }

        let rejected = |text| Err(HttpError::new(401, text).with_header("www-authenticate", "Bearer"));
        let given = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Some((scheme, token)) = given.and_then(|value| value.split_once(' ')) else {
            return rejected("this gateway requires a bearer token: `Authorization: Bearer TOKEN`");
        };

        match self.find_principal(connection, token) {
            Some(caller) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(caller)),
            _ => rejected("unknown bearer token"),
        }
    }

    /// Returns whether clients have to authenticate.
    pub(crate) fn is_required(&self) -> bool {
        self.tokens.is_some()
    }

    /// Returns the principal that `token` belongs to, if any, and records that the connection has used the token.
    pub(crate) fn find_principal(
        &self,
        connection: &ConnectionAuth,
        token: &str,
    ) -> Option<AuthenticatedUser> {
        // The lock comes first, so that a concurrent removal of the token finds it recorded.
        let mut used_tokens = connection.used_tokens();
        let token = self.tokens.as_ref()?.find(token)?;
        used_tokens.insert(token.clone());
        Some(AuthenticatedUser(token.principal))
    }

    /// Completes when a token that the connection has used is no longer valid. The caller then closes the connection,
    /// which ends its tails and watches.
    pub(crate) async fn wait_for_revocation(&self, connection: &ConnectionAuth) {
        let Some(mut tokens) = self.tokens.as_ref().map(BearerTokens::subscribe) else {
            return pending().await;
        };
        while connection.used_tokens().iter().all(|used| tokens.borrow().contains(used)) {
            tokens.changed().await.expect("this authenticator holds the sender");
        }
    }

    /// Rejects requests from foreign web pages if the gateway has no bearer tokens.
    pub(crate) fn check_origin(&self, request: &mut Request) -> Result<(), HttpError> {
        ensure_host_header(request);
        if self.is_required() { Ok(()) } else { self.check_local_request(request.headers()) }
    }

    fn check_local_request(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        if let Some(host) = text(header::HOST)
            && !is_loopback(host)
        {
            return Err(HttpError::new(
                421,
                format!(
                    "without bearer tokens, this gateway serves only its own machine, not {}",
                    host.escape_debug()
                ),
            ));
        }

        let is_foreign = match text(header::ORIGIN) {
            Some(origin) => !is_local_origin(origin),
            // Requests for images and scripts have no `Origin`. Top-level navigation, such as following a link, is
            // allowed.
            None => {
                text(SEC_FETCH_SITE).is_some_and(|site| site == "cross-site")
                    && text(SEC_FETCH_DEST).is_none_or(|purpose| purpose != "document")
            }
        };
        if is_foreign {
            let text = "without bearer tokens, this gateway serves only web pages from its own machine";
            return Err(HttpError::new(403, text));
        }
        Ok(())
    }

    /// Returns whether a web page from `origin` may read responses. With bearer tokens any origin may, because a page
    /// without a token has no access.
    fn allows_origin(&self, origin: &HeaderValue) -> bool {
        self.tokens.is_some() || origin.to_str().is_ok_and(is_local_origin)
    }

    /// Authenticates a request, passes it to the handler if it is allowed, and adds the security and CORS headers to
    /// the response. A request for which `needs_token` is false must still pass the checks of a gateway without tokens.
    pub(crate) async fn authenticate_and_handle(
        &self,
        connection: &ConnectionAuth,
        mut request: Request,
        needs_token: bool,
        handler: impl AsyncFnOnce(Request, Option<AuthenticatedUser>) -> Response,
    ) -> Response {
        ensure_host_header(&mut request);
        let origin = request.headers().get(header::ORIGIN).cloned();
        // A CORS preflight carries no token. Its response is the same for all paths.
        let is_preflight = request.method() == Method::OPTIONS;
        let has_producer_id = request.headers().contains_key("producer-id");

        let caller = self.authenticate(connection, request.headers());
        let name = caller.as_ref().ok().cloned().flatten();
        let admitted = name.as_ref().map_or(Ok(()), |user| connection.admit(user));
        let mut response = match (caller, admitted) {
            _ if is_preflight => StatusCode::NO_CONTENT.into_response(),
            (Err(rejection), _) if needs_token || !self.is_required() => rejection.into_response(),
            (_, Err(full)) => HttpError::unavailable(format!("{full}: close some, or use another gateway"))
                .with_header("connection", "close")
                .into_response(),
            _ => {
                if let Some(caller) = &name {
                    tracing::debug!("{} {} by {}", request.method(), request.uri().path(), caller.0);
                }
                handler(request, name.clone()).await
            }
        };

        // The ACL rejection of a caller is changed from 424 to 403 below, except for producer requests: the official
        // producer clients treat 403 as a stale epoch, and would keep bumping their epoch.
        let missing = response.extensions().get::<MissingPermission>().filter(|_| !has_producer_id);
        if missing.zip(name).is_some_and(|(missing, AuthenticatedUser(name))| missing.principal == *name) {
            *response.status_mut() = StatusCode::FORBIDDEN;
        }

        let headers = response.headers_mut();
        // A record may contain scripts, and its reader may have more permissions than its writer. Only the web UI sets
        // its own policy.
        let sandbox = HeaderValue::from_static("default-src 'none'; sandbox");
        headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(sandbox);

        let mut add = |name, value: &'static str| headers.insert(name, HeaderValue::from_static(value));
        add(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        add(HeaderName::from_static("cross-origin-resource-policy"), "cross-origin");
        if is_preflight {
            add(header::ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, POST");
            add(header::ACCESS_CONTROL_ALLOW_HEADERS, CORS_ALLOWED_HEADERS);
            add(header::ACCESS_CONTROL_MAX_AGE, "600");
        }

        if let Some(origin) = origin.filter(|origin| self.allows_origin(origin)) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(
                header::ACCESS_CONTROL_EXPOSE_HEADERS,
                HeaderValue::from_static(CORS_EXPOSED_HEADERS),
            );
            headers.append(header::VARY, HeaderValue::from_static("origin"));
        }
        response
    }
}

/// Copies the HTTP/2 `:authority` into the `Host` header, if that is missing.
fn ensure_host_header(request: &mut Request) {
    let authority = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok());
    if let Some(host) = authority.filter(|_| !request.headers().contains_key(header::HOST)) {
        request.headers_mut().insert(header::HOST, host);
    }
}

fn is_local_origin(origin: &str) -> bool {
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
    use std::fs;

    use super::*;

    #[test]
    fn only_loopback_hosts_count_as_local() {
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
            is_local_origin("http://localhost:3000")
                && !is_local_origin("null")
                && !is_local_origin("https://evil.example")
        );
    }

    #[test]
    fn bearer_token_authenticates_its_principal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "# who\nshop 0123456789abcdef\n\nweb fedcba9876543210\n").unwrap();
        let auth = Authenticator::new(BearerTokens::load(file.path()).unwrap());
        let authenticate = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            auth.authenticate(&ConnectionAuth::default(), &headers)
                .map(|caller| caller.unwrap().0.to_string())
                .map_err(|rejection| rejection.status())
        };
        assert_eq!(authenticate("Bearer fedcba9876543210"), Ok("web".to_owned()));
        assert_eq!(authenticate("bearer 0123456789abcdef"), Ok("shop".to_owned()));
        for bad in ["Bearer fedcba987654321", "Basic fedcba9876543210", "fedcba9876543210", "Bearer "] {
            assert_eq!(authenticate(bad), Err(401), "{bad}");
        }

        for (bad, message) in [
            ("shop short", "line 1"),
            ("shop 0123456789abcdef\nweb 0123456789abcdef", "line 2: another name has this token"),
        ] {
            fs::write(&file, bad).unwrap();
            assert!(BearerTokens::load(file.path()).unwrap_err().to_string().contains(message));
        }
    }
}
