#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| sequor_sim::fuzz::limits(data));
