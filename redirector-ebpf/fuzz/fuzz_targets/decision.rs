#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| fixtures::fuzz::decision(data));
