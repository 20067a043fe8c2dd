#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corriere_broker_http::fuzz_ajax(data));
