//! The files of the page. They are part of the program, and a browser gets them as they are in `web/`.

use axum::{
    body::Body,
    http::{Method, StatusCode},
    response::{IntoResponse as _, Response},
};

use crate::server::{answer::Answer, refusal::Refusal};

/// The page runs its own files and nothing else, never takes a text for markup, and is in no frame of another page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        &[$((concat!("/page/", $name), include_str!(concat!("web/", $name)))),+]
    };
}

const INDEX: &str = include_str!("web/index.html");
/// All others: their paths, and their texts.
const FILES: &[(&str, &str)] = files![
    "brokers.js",
    "buttons.js",
    "curves.js",
    "dom.js",
    "icon.svg",
    "keys.js",
    "lists.js",
    "live.js",
    "log.js",
    "main.js",
    "story.js",
    "style.css",
    "words.js",
    "uplot/LICENSE",
    "uplot/uPlot.iife.min.js",
    "uplot/uPlot.min.css",
];

fn text(path: &str) -> Option<&'static str> {
    let other = || FILES.iter().find(|(known, _)| *known == path).map(|(_, text)| *text);
    if path == "/" { Some(INDEX) } else { other() }
}

/// Whether one of the files has this path.
pub(crate) fn is_file(path: &str) -> bool {
    text(path).is_some()
}

/// The answer to a request for one of the files. None if there is no such file.
pub(crate) fn file(method: &Method, path: &str) -> Option<Response> {
    let text = text(path)?;
    if !matches!(*method, Method::GET | Method::HEAD) {
        let text = "this is a page for browsers: streams are at /v1/stream/NAME";
        return Some(Refusal::new(405, text).with("allow", "GET, HEAD").into_response());
    }
    let kind = match path.rsplit('.').next() {
        Some("/") => "text/html",
        Some("js") => "text/javascript",
        Some("css") => "text/css",
        Some("svg") => "image/svg+xml",
        _ => "text/plain",
    };
    let answer = Answer::new(StatusCode::OK)
        .with("content-type", format!("{kind}; charset=utf-8"))
        .with("content-security-policy", POLICY)
        // A stream of this gateway, or another page that has opened this one, gets no handle of it.
        .with("cross-origin-opener-policy", "same-origin")
        .with("cache-control", "no-cache");
    Some(answer.done(Body::from(text)))
}
