#![no_main]
#![allow(dead_code, reason = "the modules of the program are here for one of them")]

#[path = "../../src/records/framing.rs"]
mod framing;
#[path = "../../src/records/input_reader.rs"]
mod input_reader;
#[path = "../../tests/input_parser/invariants.rs"]
mod invariants;

libfuzzer_sys::fuzz_target!(|data: &[u8]| invariants::check(data));
