#![no_main]
#![allow(dead_code, reason = "only the decoders of the gateway's modules are used here")]

#[path = "../../gateway/src/kafka"]
mod kafka {
    pub(crate) mod fuzz;
    mod wire;
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| kafka::fuzz::check(data));
