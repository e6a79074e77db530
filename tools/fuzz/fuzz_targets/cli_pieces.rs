#![no_main]
#![allow(dead_code, reason = "the modules of the program are here for one of them")]

#[path = "../../src/records/form.rs"]
mod form;
#[path = "../../tests/pieces/judge.rs"]
mod judge;
#[path = "../../src/records/pieces.rs"]
mod pieces;

libfuzzer_sys::fuzz_target!(|data: &[u8]| judge::judge(data));
