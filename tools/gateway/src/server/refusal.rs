//! A refusal: a status of HTTP, a sentence for people, and what programs decide on in headers.

use std::{error::Error, fmt};

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use sequor_cli_common::exit;
use sequor_client::{
    AppendError, CallError, KvError, OpenError, Outcome,
    core::{Failure, OpenFailure},
    protocol::{KeyValue, Refusal as Refused},
};

use crate::server::answer::Answer;

/// A rule is missing. The answer has it among its extensions.
#[derive(Clone, Debug)]
pub(crate) struct Missing {
    /// Who lacks it: the sender of the request, or the gateway.
    pub(crate) client: String,
    rule: String,
}

/// Why a request is not carried out.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    answer: Box<Answer>,
    text: String,
    /// The same for programs that read bodies, with more fields. Subscriptions have it.
    code: Option<(&'static str, serde_json::Value)>,
    missing: Option<Box<Missing>>,
}

impl Refusal {
    pub(crate) fn new(status: u16, text: impl Into<String>) -> Self {
        let status = StatusCode::from_u16(status).expect("each refusal has a status of HTTP");
        Self { answer: Answer::new(status).into(), text: text.into(), code: None, missing: None }
    }

    /// One whose body is JSON with a code.
    pub(crate) fn coded(status: u16, code: &'static str, text: impl Into<String>) -> Self {
        Self::coded_with(status, code, text, serde_json::json!({}))
    }

    /// The same with more fields: an object.
    pub(crate) fn coded_with(
        status: u16,
        code: &'static str,
        text: impl Into<String>,
        fields: serde_json::Value,
    ) -> Self {
        Self { code: Some((code, fields)), ..Self::new(status, text) }
    }

    /// The request is wrong on its face.
    pub(crate) fn malformed(text: impl Into<String>) -> Self {
        Self::new(400, text)
    }

    /// It does not fit what is there.
    pub(crate) fn conflict(text: impl Into<String>) -> Self {
        Self::new(409, text)
    }

    /// No rule allows it. It is no 5xx, because clients repeat these. `door.rs` makes it a 403 where that is
    /// understood.
    pub(crate) fn not_allowed(refused: &Refused) -> Option<Self> {
        let missing = match refused {
            Refused::NotAllowed { client, lacks } => Missing { client: client.clone(), rule: lacks.clone() },
            Refused::Administrator { client } => Missing { client: client.clone(), rule: String::new() },
            _ => return None,
        };
        Some(Self { missing: Some(Box::new(missing)), ..Self::new(424, refused.to_string()) })
    }

    pub(crate) fn is_for_want_of_a_rule(&self) -> bool {
        self.missing.is_some()
    }

    /// The same to somebody who wants to write this stream: the rule to read it that is missing first would not be
    /// enough. It is for the source of a fork.
    pub(crate) fn of_write(self, name: &str) -> Self {
        match self.missing.as_deref() {
            Some(Missing { client, rule }) if rule.strip_prefix("read stream:") == Some(name) => {
                let (client, lacks) = (client.clone(), rule.replacen("read", "write", 1));
                Self::not_allowed(&Refused::NotAllowed { client, lacks }).unwrap_or(self)
            }
            _ => self,
        }
    }

    pub(crate) fn no_stream() -> Self {
        Self::new(404, "there is no such stream: create it with PUT")
    }

    pub(crate) fn gone() -> Self {
        Self::new(410, "this stream was deleted, and is kept only for its forks")
    }

    /// It may succeed in a moment.
    pub(crate) fn later(text: impl Into<String>) -> Self {
        Self::new(503, text).with("retry-after", 1)
    }

    /// What to tell if the value of a key has another form than it should.
    pub(crate) fn unreadable(item: &KeyValue, error: &dyn fmt::Display) -> Self {
        let key = item.key.escape_ascii();
        Self::new(500, format!("the key {key} cannot be read: a newer gateway may have written it: {error}"))
    }

    /// What to tell if keys cannot be read. Nothing was changed.
    pub(crate) fn unread(error: impl Into<KvError>) -> Self {
        let error = &error.into();
        if let Some(missing) = refused(error).and_then(Self::not_allowed) {
            return missing;
        }
        tracing::warn!("cannot read: {}", causes(error));
        Self::later(format!("the cluster does not answer: {}", causes(error)))
    }

    /// What to tell if a call that changes something failed.
    pub(crate) fn uncalled(error: CallError) -> Self {
        Self::unwritten(match error {
            CallError::Unknown { last, source } => KvError::Write(AppendError::Unknown { last, source }),
            other => other.into(),
        })
    }

    /// What to tell if a transaction failed.
    pub(crate) fn unwritten(error: impl Into<KvError>) -> Self {
        let error = &error.into();
        if let Some(missing) = refused(error).and_then(Self::not_allowed) {
            return missing;
        }
        tracing::warn!("cannot write: {}", causes(error));
        match refused(error) {
            Some(refused @ Refused::Guarded { .. }) => {
                Self::new(423, format!("nothing was stored: {refused}"))
            }
            Some(refused @ Refused::Retired) => Self::new(410, format!("nothing was stored: {refused}")),
            Some(refused @ Refused::NoRoom { .. }) => Self::new(413, refused.to_string()),
            Some(Refused::TooLarge { .. }) => Self::new(413, format!("this is too large: {}", causes(error))),
            _ if error.outcome() != Outcome::NotDone => Self::later(
                "it is not known whether this was stored: the cluster has not answered in time. Send it again with \
                 the same Producer-Seq, and it is stored once",
            ),
            _ => Self::later(format!("nothing was stored: {}", causes(error))),
        }
    }

    /// Adds a header.
    pub(crate) fn with(self, name: &'static str, value: impl ToString) -> Self {
        Self { answer: self.answer.with(name, value).into(), ..self }
    }

    pub(crate) fn status(&self) -> u16 {
        self.answer.status.as_u16()
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let (content_type, body) = match self.code {
            None => ("text/plain; charset=utf-8", self.text + "\n"),
            Some((code, mut error)) => {
                (error["code"], error["message"]) = (code.into(), self.text.into());
                ("application/json", serde_json::json!({ "error": error }).to_string())
            }
        };
        let answer = self.answer.with("content-type", content_type).with("cache-control", "no-store");
        let mut response = answer.done(body.into());
        if let Some(missing) = self.missing {
            response.extensions_mut().insert(*missing);
        }
        response
    }
}

/// What the brokers have refused.
pub(crate) fn refused(error: &KvError) -> Option<&Refused> {
    match error {
        KvError::Write(AppendError::Failed(Failure::Refused(refused)))
        | KvError::Read(CallError::Refused(refused))
        | KvError::Session(OpenError::Failed(OpenFailure::Refused(refused))) => Some(refused),
        _ => None,
    }
}

/// An error with all its causes.
pub(crate) fn causes(error: &(dyn Error + 'static)) -> String {
    [vec![error.to_string()], exit::causes(error)].concat().join(": ")
}
