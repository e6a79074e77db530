//! The web UI's static files. They are embedded in the binary, and served exactly as they are in `web/`.

use axum::{
    body::Body,
    http::{Method, StatusCode},
    response::{IntoResponse as _, Response},
};

use crate::server::{error_response::HttpError, response::ResponseBuilder};

/// The Content Security Policy: the UI loads only its own files, never interprets text as markup, and cannot be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        &[$((concat!("/page/", $name), include_str!(concat!("web/", $name)))),+]
    };
}

const INDEX: &str = include_str!("web/index.html");
/// The path and contents of every file other than the index.
const FILES: &[(&str, &str)] = files![
    "brokers.js",
    "buttons.js",
    "charts.js",
    "dom.js",
    "events.js",
    "format.js",
    "groups.js",
    "icon.svg",
    "keys.js",
    "line-plot.js",
    "lists.js",
    "live.js",
    "log.js",
    "main.js",
    "migrations.js",
    "navigation.js",
    "pages.css",
    "panel.js",
    "record.js",
    "records.js",
    "sequences.js",
    "storage.js",
    "style.css",
    "topics.js",
    "transactions.js",
    "url.js",
    "values.js",
    "widgets.js",
];

fn file_contents(path: &str) -> Option<&'static str> {
    let other = || FILES.iter().find(|(known, _)| *known == path).map(|(_, text)| *text);
    if path == "/" { Some(INDEX) } else { other() }
}

/// Returns whether the path is that of a static file.
pub(crate) fn is_static_file(path: &str) -> bool {
    file_contents(path).is_some()
}

/// Returns the response to a request for a static file, or `None` if there is no such file.
pub(crate) fn serve_static_file(method: &Method, path: &str) -> Option<Response> {
    let text = file_contents(path)?;
    if !matches!(*method, Method::GET | Method::HEAD) {
        let text = "this path serves the web UI: topics are at /v1/log/TOPIC";
        return Some(HttpError::new(405, text).with_header("allow", "GET, HEAD").into_response());
    }

    let kind = match path.rsplit('.').next() {
        Some("/") => "text/html",
        Some("js") => "text/javascript",
        Some("css") => "text/css",
        Some("svg") => "image/svg+xml",
        _ => "text/plain",
    };

    let response = ResponseBuilder::new(StatusCode::OK)
        .with_header("content-type", format!("{kind}; charset=utf-8"))
        .with_header("content-security-policy", POLICY)
        // Prevents a page that opened the UI from getting a handle to its window.
        .with_header("cross-origin-opener-policy", "same-origin")
        .with_header("cache-control", "no-cache");
    Some(response.build(Body::from(text)))
}
