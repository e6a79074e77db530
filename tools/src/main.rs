//! The program `sequor`. All of its code is in the library beside this file. Cargo can compile the library while it
//! still compiles the broker, but a program must wait for everything that it is linked with.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sequor_cli::main()
}
