//! The read path: catch-up reads, long polling and server-sent events.

pub(crate) mod reading;
pub(crate) mod feed;
pub(crate) mod news;
pub(crate) mod sse;
pub(crate) mod cursor;
