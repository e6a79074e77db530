//! The tests of the broker. One program holds them all: to link one for each file takes minutes. `costs` is another: it
//! counts allocations.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod absences;
mod access;
mod bad_input;
mod both_worlds;
mod boundaries;
mod cold;
mod connections;
mod core;
mod corpus;
mod counters;
mod damage;
mod disk_space;
mod disks;
mod embedded;
mod interrupted;
mod keys;
mod lags;
mod large_requests;
mod leases;
mod levels;
mod library;
mod limits;
mod lost_end;
mod machine;
mod many_locks;
mod members;
mod moments;
mod numbers;
mod once;
mod one_cluster;
mod onlookers;
mod panics;
mod partitions;
mod producers;
mod quotas;
mod records;
mod repetitions;
mod restarts;
mod restoring;
mod retention;
mod rot;
mod semaphores;
mod sessions;
mod simulated;
mod simulation;
mod subscriptions;
mod trio;
mod wall_clock;
mod wire;
