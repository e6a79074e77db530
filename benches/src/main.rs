//! The `sequor-lab` binary. All of its code is in the library, because Cargo can compile a library in a pipeline with
//! the broker, whereas a binary must wait for all its dependencies.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sequor_lab::main()
}
