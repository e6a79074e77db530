//! The program `sequor-capture`. All of it is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    sequor_migrate::capture::main()
}
