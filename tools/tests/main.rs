//! The tests of the command line. One program holds them all: to link one for each file takes minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod append_modes;
mod backups;
mod bad_input;
mod certificates;
mod cli;
mod cluster;
mod cron;
mod databases;
mod dev;
mod failures;
mod groups;
mod help;
mod interruption;
mod job;
mod kills;
mod kv;
mod limits;
mod locks;
mod made;
mod main_job;
mod members;
mod monitoring;
mod once;
mod producers;
mod reach;
mod reboots;
mod rotate;
mod service;
mod supervisor;
mod top;
mod trim;
mod unread;
mod waiting;
mod wal;
mod zombies;
