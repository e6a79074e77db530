#![no_main]
#![allow(dead_code, reason = "the modules of the program are here for one of them")]

#[path = "../../src/exit.rs"]
mod exit;
#[path = "../../src/records/form.rs"]
mod form;
#[path = "../../tests/pieces/judge.rs"]
mod judge;
#[path = "../../src/records/pieces.rs"]
mod pieces;
#[path = "../../src/terminal/words.rs"]
mod words;
mod terminal {
    pub(crate) use crate::words;
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| judge::judge(data));
