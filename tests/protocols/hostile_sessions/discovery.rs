//! Discovery has no sessions, so the attacker floods the multicast group of a broker that forms a
//! network.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use corriere::Application;
use corriere_broker_discovery::MAX_BROKERS;
use corriere_tests::admin_client::admin_application;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::network_namespace;
use tokio::time::sleep;

use super::{Bystander, CONFIG, PROTOCOLS, check_process, count_panics};
use crate::MEMORY;

const GROUP: &str = "239.255.2.3:6155";
/// More than one sender may announce.
const BROKERS_PER_SENDER: usize = 40;

/// Returns the number of discovered bridges whose broker's name starts with `prefix`.
fn bridges(app: &Application, prefix: &str) -> usize {
    let prefix = format!("bridges.mesh.{prefix}");
    app.health()
        .liveness()
        .components
        .keys()
        .filter(|name| name.starts_with(&prefix))
        .count()
}

/// Withdraws the previous generation of forged brokers and announces a new one, until that has
/// taken every bridge.
async fn flood(app: &Application, generation: usize, port: u16, baseline: usize) {
    let senders =
        network_namespace::ADDRESSES.map(|address| UdpSocket::bind((address, 0)).unwrap());
    while bridges(app, &format!("g{generation}-")) < MAX_BROKERS {
        for (sender, socket) in senders.iter().enumerate() {
            for (state, generation) in [("dead", generation - 1), ("alive", generation)] {
                for number in 1..=BROKERS_PER_SENDER {
                    let datagram = format!(
                        "default.ActiveMQ-4.{state}.%g{generation}-{sender}-{number}%\
                         ssl://127.{generation}.{sender}.{number}:{port}"
                    );
                    // Any datagram may be lost.
                    _ = socket.send_to(datagram.as_bytes(), GROUP);
                }
            }
            for garbage in [&b""[..], b"default.ActiveMQ-4.alive.%", &[0xff; 1_400]] {
                _ = socket.send_to(garbage, GROUP);
            }
            sleep(Duration::from_millis(5)).await;
        }
        assert!(bridges(app, "") <= MAX_BROKERS);
        check_process(baseline);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs network namespaces; run `cargo xtask release-check slow`"]
async fn forged_announcements_cannot_exhaust_the_broker_or_stall_a_bystander() {
    if !network_namespace::is_inside() {
        let name = "hostile_sessions::discovery::forged_announcements_cannot_exhaust_the_broker_or_stall_a_bystander";
        return network_namespace::run_test(name, &[]);
    }
    count_panics();
    let (baseline, files) = (MEMORY.current_usage(), Certificates::generate());
    let config = format!(
        "{CONFIG}bridges.mesh = {{ url = 'discovery:(multicast://default)?tls.ca={}', direction = 'outbound' }}",
        files.path("ca")
    );
    let app = Box::pin(admin_application(&config).start()).await.unwrap();
    let bystander = or_timeout(Box::pin(Bystander::start(&app))).await;

    // The forged brokers accept connections and never answer.
    let tarpit = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = tarpit.local_addr().unwrap().port();
    for generation in 1..=3 {
        let attack = or_timeout(Box::pin(flood(&app, generation, port, baseline)));
        tokio::join!(attack, Box::pin(bystander.work(&app, PROTOCOLS[0])));
    }

    Box::pin(bystander.work(&app, PROTOCOLS[0])).await;
    drop(bystander);
    _ = or_timeout(Box::pin(app.stop())).await;
    check_process(baseline);
}
