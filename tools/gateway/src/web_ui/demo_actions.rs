//! Forwards a demo action, such as stopping a broker, from a button in the web UI to `sequor dev`.
//!
//! The gateway accepts requests from every local origin, because applications under development use topics. A button
//! can stop brokers, so this endpoint accepts only the gateway's own web UI: `Origin` must match `Host`. Authentication
//! has already checked that `Host` is a loopback name, which defeats DNS rebinding.

use axum::{
    extract::Request,
    http::{HeaderMap, Method, StatusCode},
    response::Response,
};
use sequor_cli_common::web_ui_demo_actions::{self, DemoUiCommand};

use super::{WebUi, shared_feeds::json_line};
use crate::server::{error_response::HttpError, response::ResponseBuilder, state::User};

/// Maximum size of the request body in bytes.
const PRESS_BYTES_MAX: usize = 8 << 10;

impl WebUi {
    /// Forwards a button press to `sequor dev` and returns its response.
    pub(crate) async fn forward_button_press(
        &self,
        user: &User,
        request: Request,
    ) -> Result<Response, HttpError> {
        let Some(dir) = &self.dev_cluster_dir else {
            return Err(HttpError::new(
                404,
                "buttons are available only on a gateway started by `sequor dev`",
            ));
        };
        let (parts, body) = request.into_parts();
        if parts.method != Method::POST {
            return Err(HttpError::new(405, "this endpoint supports only POST").with_header("allow", "POST"));
        }

        if !is_same_origin(&parts.headers, self.uses_tls) {
            return Err(HttpError::new(
                403,
                "button requests are accepted only from this gateway's own web UI. A proxy must forward the Host \
                 header",
            ));
        }

        let (body, _permits) = user.request_body_budget.read_body(&parts.headers, body).await?;
        if body.len() > PRESS_BYTES_MAX {
            return Err(HttpError::new(
                413,
                format!("a button request must be at most {PRESS_BYTES_MAX} bytes long"),
            ));
        }

        let press: DemoUiCommand = serde_json::from_slice(&body)
            .map_err(|error| HttpError::malformed(format!("invalid button request: {error}")))?;
        let pressed = web_ui_demo_actions::send_command(dir, &press)
            .await
            .map_err(|error| HttpError::new(503, format!("`sequor dev` is not responding: {error}")))?;
        self.button_pressed.notify_one();
        let response = ResponseBuilder::new(StatusCode::OK).with_header("content-type", "application/json");
        Ok(response.with_header("cache-control", "no-store").build(json_line(&pressed).into()))
    }
}

fn is_same_origin(headers: &HeaderMap, is_secure: bool) -> bool {
    headers.get("origin").is_some_and(|given| *given == *gateway_origin(headers, is_secure))
        && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin")
}

/// Returns the gateway's origin as the client sees it. A reverse proxy may terminate TLS.
fn gateway_origin(headers: &HeaderMap, is_secure: bool) -> String {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let scheme = if is_secure || text("x-forwarded-proto") == Some("https") { "https" } else { "http" };
    format!("{scheme}://{}", text("host").unwrap_or("localhost"))
}
