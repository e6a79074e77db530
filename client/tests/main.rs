//! The tests of the client library. One program holds them all: to link one for each file takes minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod batch;
mod calls;
mod frame;
mod golden;
mod greeting;
mod leads;
mod messages;
mod sealing;
mod unreadable;
