//! A button of the page, on its way to `sequor dev`.
//!
//! The door lets in every page of this machine, because programs under development use streams. A button stops brokers.
//! So it takes requests of the gateway's own page alone: the `Origin` has to be the `Host`. The door has made sure that
//! this is a name of the loopback address, so a name that somebody has pointed here does not help him.

use axum::{
    extract::Request,
    http::{HeaderMap, Method, StatusCode},
    response::Response,
};
use sequor_cli_common::dev_control::{self, Press};

use super::{Pages, audience::line};
use crate::{server::{answer::Answer, refusal::Refusal}, streams::routes::{Gateway, origin}};

/// Longest request. Bytes.
const PRESS_BYTES_MAX: usize = 8 << 10;

impl Pages {
    /// Answers with what `dev` says.
    pub(crate) async fn press(&self, gateway: &Gateway, request: Request) -> Result<Response, Refusal> {
        let Some(dir) = &self.dev else {
            return Err(Refusal::new(404, "only the gateway that `sequor dev` starts has buttons"));
        };
        let (parts, body) = request.into_parts();
        if parts.method != Method::POST {
            return Err(Refusal::new(405, "a button is pressed with POST").with("allow", "POST"));
        }
        if !is_of_own_page(&parts.headers, gateway.is_secure) {
            return Err(Refusal::new(
                403,
                "the buttons take requests of this gateway's own page alone. A proxy has to pass Host on",
            ));
        }
        let (body, _room) = gateway.body(&parts.headers, body).await?;
        if body.len() > PRESS_BYTES_MAX {
            return Err(Refusal::new(413, format!("a button takes at most {PRESS_BYTES_MAX} bytes")));
        }
        let press: Press = serde_json::from_slice(&body)
            .map_err(|error| Refusal::malformed(format!("this is no button: {error}")))?;
        let pressed = dev_control::press(dir, &press)
            .await
            .map_err(|error| Refusal::new(503, format!("`sequor dev` does not answer: {error}")))?;
        self.pressed.notify_one();
        let answer = Answer::new(StatusCode::OK).with("content-type", "application/json");
        Ok(answer.with("cache-control", "no-store").done(line(&pressed).into()))
    }
}

fn is_of_own_page(headers: &HeaderMap, is_secure: bool) -> bool {
    headers.get("origin").is_some_and(|given| *given == *origin(headers, is_secure))
        && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin")
}
