//! Webhook delivery: HTTP requests from the gateway to a URL that a client has chosen.
//!
//! To prevent server-side request forgery (SSRF), the URL must not point to this host or its private network. The host
//! name is resolved once, and the connection goes to the address that was checked. Redirects are not followed.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::http::{Request, Uri, header};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, lookup_host},
    time::timeout,
};
use tokio_rustls::TlsConnector;

/// Timeout of a webhook request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes read from a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A validated webhook URL.
#[derive(Clone, Debug)]
pub(super) struct WebhookUrl {
    uri: Uri,
    host: String,
    port: u16,
    is_secure: bool,
}

impl WebhookUrl {
    /// Parses and validates a webhook URL. Plain HTTP is allowed only to localhost, and only if the gateway accepts no
    /// remote clients.
    ///
    /// # Errors
    /// Returns a message for the client if the URL is malformed or not allowed.
    pub(super) fn parse(url: &str, allows_remote: bool) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|error| format!("webhook.url is not a valid URL: {error}"))?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
        let address = host.parse::<IpAddr>().ok();
        let is_loopback = host == "localhost" || address.is_some_and(|address| address.is_loopback());
        let is_secure = match uri.scheme_str() {
            Some("http") if is_loopback && !allows_remote => false,
            Some("http") => return Err("webhook.url must start with https://".to_owned()),
            Some("https") if is_loopback || address.is_some_and(is_internal) || host.is_empty() => {
                return Err("webhook.url must be a public internet address".to_owned());
            }
            Some("https") => true,
            _ => return Err("webhook.url must start with https://".to_owned()),
        };
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        Ok(Self { uri, host, port, is_secure })
    }

    /// Posts a JSON body. Returns whether the response contains `"done": true`.
    ///
    /// # Errors
    /// Fails if the receiver is unreachable, times out, or responds with a non-2xx status.
    pub(super) async fn send(&self, body: String, signature: &str) -> io::Result<bool> {
        let result = timeout(REQUEST_TIMEOUT, self.connect_and_post(body, signature)).await;
        result.map_err(|_| io::Error::other("the request timed out"))?
    }

    async fn connect_and_post(&self, body: String, signature: &str) -> io::Result<bool> {
        let mut addresses = lookup_host((&*self.host, self.port)).await?;
        let is_allowed = |address: &SocketAddr| !self.is_secure || !is_internal(address.ip());
        let address = addresses.find(is_allowed);
        let address =
            address.ok_or_else(|| io::Error::other("the host name does not resolve to a public address"))?;
        let socket = TcpStream::connect(address).await?;
        if !self.is_secure {
            return self.post(socket, body, signature).await;
        }
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        self.post(TlsConnector::from(tls()?).connect(name, socket).await?, body, signature).await
    }

    async fn post(
        &self,
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        body: String,
        signature: &str,
    ) -> io::Result<bool> {
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
        let host = self.uri.authority().map(axum::http::uri::Authority::as_str).unwrap_or_default();
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let request = Request::post(path)
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-signature", signature)
            .body(Full::new(Bytes::from(body)))
            .map_err(io::Error::other)?;
        let response = async {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            if !response.status().is_success() {
                return Err(io::Error::other(format!("the receiver responded with {}", response.status())));
            }
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            // A body that is not JSON counts as not done.
            let json =
                body.ok().and_then(|body| serde_json::from_slice::<serde_json::Value>(&body.to_bytes()).ok());
            Ok(json.is_some_and(|json| json["done"] == true))
        };
        let mut response = std::pin::pin!(response);
        tokio::select! {
            response = &mut response => response,
            // The connection may close as soon as the response has arrived.
            _ = connection => response.await,
        }
    }
}

fn tls() -> io::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    #[expect(
        deprecated,
        reason = "rustls calls its provider on ring deprecated, because it has no post-quantum exchange"
    )]
    let provider = rustls::crypto::ring::default_provider();
    let config =
        ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
    Ok(Arc::new(config.map_err(io::Error::other)?.with_root_certificates(roots).with_no_client_auth()))
}

/// Returns whether an address is not a public internet address, such as a loopback, private or reserved one.
fn is_internal(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_internal_v4(address),
        IpAddr::V6(address) => {
            let v4 = |high: u16, low: u16| Ipv4Addr::from(u32::from(high) << 16 | u32::from(low));
            match address.segments() {
                // IPv4-mapped, NAT64 and 6to4 addresses embed an IPv4 address.
                [0, 0, 0, 0, 0, 0xffff, high, low]
                | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
                | [0x2002, high, low, ..] => is_internal_v4(v4(high, low)),
                // Reserved for tunnels, benchmarking and documentation.
                [0x2001, 0..0x200 | 0xdb8, ..] => true,
                // All global unicast addresses are in 2000::/3.
                [first, ..] => first >> 13 != 1,
            }
        }
    }
}

fn is_internal_v4(address: Ipv4Addr) -> bool {
    let [first, second, third, _] = address.octets();
    address.is_private()
        || address.is_loopback()
        || address.is_link_local()
        || address.is_multicast()
        || address.is_broadcast()
        || address.is_documentation()
        || first == 0
        || first >= 240
        || first == 100 && second & 0xc0 == 64
        || (first, second, third) == (192, 0, 0)
        || first == 198 && second & 0xfe == 18
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhook_url_must_be_public_https_or_localhost_in_development() {
        let is_good = |url: &str, allows_remote| WebhookUrl::parse(url, allows_remote).is_ok();
        for good in [
            "https://worker.example/hook",
            "https://1.1.1.1:8443/",
            "https://[2606:4700:4700::1111]/",
            "https://[64:ff9b::101:101]/",
        ] {
            assert!(is_good(good, true), "{good}");
        }
        assert!(is_good("http://localhost:3000/hook", false) && is_good("http://127.0.0.1/", false));
        for bad in [
            "http://localhost:3000/hook",
            "http://worker.example/hook",
            "https://localhost/",
            "https://10.0.0.1/",
            "https://169.254.169.254/latest/meta-data",
            "https://[::1]/",
            "https://[::ffff:10.0.0.1]/",
            "https://[64:ff9b::a00:1]/",
            "https://[64:ff9b:1:a00:0:100::]/",
            "https://[2002:a00:1::1]/",
            "https://[2001:db8::1]/",
            "https://[fd00::1]/",
            "https://[fe80::1]/",
            "https://[fec0::1]/",
            "https://[ff02::1]/",
            "https://[::]/",
            "https://100.64.0.1/",
            "ftp://worker.example/",
            "/hook",
            "",
        ] {
            assert!(!is_good(bad, true), "{bad}");
        }
    }
}
