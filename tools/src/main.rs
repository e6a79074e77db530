//! The `sequor` binary. All of its code is in the library, because Cargo can compile a library in parallel with the
//! broker, whereas a binary must wait for everything that it links.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sequor_cli::main()
}
