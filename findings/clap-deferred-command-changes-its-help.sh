#!/usr/bin/env bash
# clap: a command that is defined only when it is used has another description in its own help
#
# Seen with  clap 4.6.10. Needs Rust 1.85 or later.
# Expected   `#[command(defer = true)]` on the commands of a program only makes it start sooner.
# Seen       `send --help` no longer begins with what the list of commands says about `send`. It begins with the doc comment of
#            the struct that has the flags of `send`, or of the last group of flags that is flattened into it.
# Matters    Comments for developers become the help for users, and the list of commands still looks right.
# Do         Use `//` instead of `///` above these structs.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cd "$work"
cat > Cargo.toml << 'END'
[package]
name = "post"
edition = "2024"

[dependencies]
clap = { version = "=4.6.10", features = ["derive"] }
END
cat > src/main.rs << 'END'
//! Prints the first line of a command's help, with and without `defer`.
use clap::{Args, CommandFactory, Parser, Subcommand};

/// How letters are packed.
#[derive(Args)]
struct Packing {
    #[arg(long)]
    thick: bool,
}

#[derive(Parser)]
struct AtOnce {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand)]
enum Commands {
    /// Send a letter.
    Send(Packing),
}

#[derive(Parser)]
struct Later {
    #[command(subcommand)]
    command: DeferredCommands,
}

#[derive(Subcommand)]
#[command(defer = true)]
enum DeferredCommands {
    /// Send a letter.
    Send(Packing),
}

fn main() {
    for mut program in [AtOnce::command(), Later::command()] {
        let listed = program.find_subcommand("send").unwrap().get_about().unwrap().to_string();
        let help = program.try_get_matches_from_mut(["post", "send", "--help"]).unwrap_err().to_string();
        println!("{listed} | {}", help.lines().next().unwrap());
    }
}
END
seen=$(cargo run --quiet 2> warnings || { cat warnings; exit 1; })
printf '%s\n' "$seen"
[ "$seen" = 'Send a letter | Send a letter
Send a letter | How letters are packed' ]
echo "as described: the second program lists the command with one text, and explains it with another"
