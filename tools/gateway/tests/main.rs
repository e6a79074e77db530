//! These tests run gateways as processes beside a cluster, and kill gateways and brokers. The suite of the protocol
//! tests what the protocol asks for: `tools/gateway/suite`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod connections;
mod dev;
mod door;
mod etcd;
mod gateway;
mod living;
mod log;
mod moving_in;
mod once;
mod page;
mod proxy;
mod restored;
mod siege;
