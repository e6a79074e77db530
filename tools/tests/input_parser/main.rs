//! Replays the corpus of the fuzz target `cli_input_parser`, which splits an input into records. See
//! `broker/tests/fuzz_corpus` for the corpus of the other targets.

#![allow(dead_code, unreachable_pub, reason = "only a part of the included modules is used here")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod invariants;

#[path = "../../src/records/framing.rs"]
mod framing;
#[path = "../../src/records/input_reader.rs"]
mod input_reader;

use std::{fs, path::Path};

#[test]
fn no_corpus_input_violates_an_invariant() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/cli_input_parser");
    let inputs: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    assert!(!inputs.is_empty());
    for input in inputs {
        println!("{}", input.display());
        invariants::check(&fs::read(input).unwrap());
    }
}
