//! Runs the entry points of the fuzz targets on random mutations of the inputs in
//! `tests/fuzz/seeds`.

use std::path::Path;
use std::{fs, panic};

use corriere_tests::random::{Random, env_u64};

const ROUNDS: usize = 10_000;

fn run(target: &str, fuzz: fn(&[u8])) {
    let files = fs::read_dir(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("fuzz/seeds")
            .join(target),
    )
    .unwrap();
    let mut seeds: Vec<_> = files
        .map(|file| fs::read(file.unwrap().path()).unwrap())
        .collect();
    seeds.sort();
    let mut random = Random::new(env_u64("CORRIERE_SEED").unwrap_or(1));
    for _ in 0..ROUNDS {
        let mut input = random.pick(&seeds).clone();
        for _ in 0..random.between(1, 4) {
            let donor = random.pick(&seeds);
            let replacement = match random.below(3) {
                0 => vec![random.next().to_le_bytes()[0]],
                1 => vec![*random.pick(b"\0\n\r\\:%\x7f\xff")],
                _ => donor[span(&mut random, donor.len(), 24)].to_vec(),
            };
            let replaced = span(&mut random, input.len(), replacement.len().max(2));
            input.splice(replaced, replacement);
        }
        assert!(
            panic::catch_unwind(|| fuzz(&input)).is_ok(),
            "input: {}",
            input.escape_ascii()
        );
    }
}

fn span(random: &mut Random, length: usize, max_span: usize) -> std::ops::Range<usize> {
    let mut up_to = |max: usize| usize::try_from(random.between(0, max as u64)).unwrap();
    let start = up_to(length);
    start..length.min(start + up_to(max_span))
}

#[test]
fn decoders_do_not_panic_on_mutated_input() {
    run("ajax", corriere_broker_http::fuzz_ajax);
    run("mqtt", corriere_broker_mqtt::fuzz);
    run("openwire", corriere_activemq::fuzz);
    run("discovery", corriere_broker_discovery::fuzz);
    run("udp", corriere_broker_openwire::acceptor::fuzz_udp);
    run("stomp", corriere_broker_stomp::fuzz);
    run("websocket", corriere_broker_net::fuzz_websocket);
    run("xmpp", corriere_broker_xmpp::fuzz);
    run("http", corriere_broker_http::fuzz);
    run("wsn", corriere_broker_http::fuzz_wsn);
}
