//! Authentication with SASL PLAIN (RFC 4616), whose password is a bearer token.
//!
//! After version 1 of `SaslHandshake`, the credentials are in a `SaslAuthenticate` request (KIP-152). After version 0,
//! they are a frame without a header, and the response is an empty frame or the end of the connection (KIP-43).

use std::sync::{Arc, OnceLock};

use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateResponse, SaslHandshakeResponse},
};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    KafkaServer,
    client_software::ClientSoftware,
    connection::{read_frame, read_frame_length, try_send_response},
    dispatch::respond,
    user::User,
    wire::request::{self, ProtocolError, Request, api_versions},
};
use crate::server::{auth::ConnectionAuth, per_principal_clients::AuthenticatedUser};

/// Maximum size in bytes of a request before the client has authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
const MECHANISM: &str = "PLAIN";

/// Serves the requests up to the client's authentication. Returns `None` if the connection ends first.
pub(super) async fn authenticate(
    server: &KafkaServer,
    peer: &ConnectionAuth,
    software: &OnceLock<ClientSoftware>,
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<Option<Arc<User>>, ProtocolError> {
    let mut expects_raw_credentials = false;
    while let Some(length) = read_frame_length(socket, UNAUTHENTICATED_BYTES_MAX).await?
        && let Some(frame) = read_frame(socket, length).await
    {
        if expects_raw_credentials {
            let user = log_in(server, peer, &frame).await?;
            return Ok(try_send_response(socket, &0_u32.to_be_bytes()).await.then_some(user));
        }

        let (header, request) = request::decode(frame)?;
        let response = match request {
            None => respond(&header, &api_versions(Some(ResponseError::UnsupportedVersion))),
            Some(Request::ApiVersions(it)) => {
                software.get_or_init(|| ClientSoftware::from_request(&it));
                respond(&header, &api_versions(None))
            }
            Some(Request::SaslHandshake(handshake)) => {
                let response = SaslHandshakeResponse::default().with_mechanisms(vec![MECHANISM.into()]);
                if handshake.mechanism.as_str() != MECHANISM {
                    let response = response.with_error_code(ResponseError::UnsupportedSaslMechanism.code());
                    try_send_response(socket, &respond(&header, &response)?).await;
                    return Err(ProtocolError::Unauthenticated);
                }
                expects_raw_credentials = header.version == 0;
                respond(&header, &response)
            }
            Some(Request::SaslAuthenticate(credentials)) => {
                let user = log_in(server, peer, &credentials.auth_bytes).await;
                let response = match &user {
                    Ok(_) => SaslAuthenticateResponse::default().with_error_message(None),
                    Err(error @ ProtocolError::WrongCredentials) => SaslAuthenticateResponse::default()
                        .with_error_code(ResponseError::SaslAuthenticationFailed.code())
                        .with_error_message(Some(error.to_string().into())),
                    // Clients do not retry a failed authentication, so a temporary failure gets no response.
                    Err(_) => return user.map(Some),
                };
                try_send_response(socket, &respond(&header, &response)?).await;
                return user.map(Some);
            }
            Some(_) => Err(ProtocolError::Unauthenticated),
        };
        try_send_response(socket, &response?).await;
    }
    Ok(None)
}

/// Returns the user of a SASL PLAIN message.
async fn log_in(
    server: &KafkaServer,
    peer: &ConnectionAuth,
    message: &[u8],
) -> Result<Arc<User>, ProtocolError> {
    if let [acts_as, name, token] = String::from_utf8_lossy(message).split('\0').collect::<Vec<_>>()[..]
        && let Some(AuthenticatedUser(principal)) = server.auth.find_principal(peer, token)
        && *principal == *name
        && (acts_as.is_empty() || acts_as == name)
    {
        return admit(server, peer, AuthenticatedUser(principal)).await;
    }
    Err(ProtocolError::WrongCredentials)
}

/// Counts the connection against the share of an authenticated user, and returns that user.
pub(super) async fn admit(
    server: &KafkaServer,
    peer: &ConnectionAuth,
    user: AuthenticatedUser,
) -> Result<Arc<User>, ProtocolError> {
    peer.admit(&user).map_err(|full| ProtocolError::Failed(full.to_string()))?;
    server.users.get(user.0).await.map_err(|error| ProtocolError::Failed(error.message))
}
