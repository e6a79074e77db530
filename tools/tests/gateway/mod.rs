//! Integration tests that run gateways as processes next to a cluster, and kill gateways and brokers. The official
//! HTTP clients run in `tools/gateway/clients`.

mod access_control;
mod access_matrix;
mod auth;
mod connections;
mod dev_cluster;
mod etcd;
mod etcd_leases;
mod etcd_restore;
mod etcd_shared_watches;
mod exactly_once;
mod gateway_harness;
mod health;
mod ids;
mod kafka;
mod log_endpoint;
mod log_reads;
mod nginx_proxy;
mod overload;
mod protocol_switches;
mod restore_from_backup;
mod shared_limits;
mod tls;
mod topics;
mod undecodable_values;
mod web_ui;
