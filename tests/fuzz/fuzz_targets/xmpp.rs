#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corriere_broker_xmpp::fuzz(data));
