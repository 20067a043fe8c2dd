//! Tests that the order pipeline survives when the master of a master/slave broker pair is killed.

use std::path::Path;

use corriere_tests::fault_proxy::{BrokerAddress, FaultProxy};
use corriere_tests::http_client::get;
use corriere_tests::java;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::examples::data_set::DataSet;
use crate::examples::distributed::DistributedRun;
use crate::examples::program::Program;

const MASTER_MARKER: &str = "Accepting clients on ";
const STANDBY_MARKER: &str = "broker is a standby";

fn corriere(data: &Path) -> Program {
    let arguments = [
        "broker",
        "--standby",
        "--listen=tcp://127.0.0.1:0",
        "--admin=off",
        "--data",
        data.to_str().unwrap(),
    ];
    let environment = [("CORRIERE__BROKER__LOCK_ACQUIRE_INTERVAL", "20ms")];
    Program::start_with(
        tempfile::tempdir().unwrap(),
        "corriere",
        arguments,
        &environment,
    )
}

fn activemq(data: &Path) -> Program {
    Program::spawn(
        tempfile::tempdir().unwrap(),
        &mut java::command("SharedStoreBroker", &[data]),
    )
}

/// Two brokers that share a data directory. Each has a proxy, which keeps its address stable across
/// restarts.
struct Pair {
    master: Program,
    standby: Program,
    /// The proxies in front of the brokers, in the order `[master, standby]`.
    proxies: [FaultProxy; 2],
    start_broker: fn(&Path) -> Program,
    data: TempDir,
    _runtime: Runtime,
}

impl Pair {
    fn start(start_broker: fn(&Path) -> Program) -> Self {
        let (data, runtime) = (tempfile::tempdir().unwrap(), Runtime::new().unwrap());
        let proxies =
            [(); 2].map(|()| runtime.block_on(FaultProxy::with_target(BrokerAddress::default())));
        let mut master = start_broker(data.path());
        proxies[0].set_target(&master.wait_for_line(MASTER_MARKER));
        let mut standby = start_broker(data.path());
        standby.wait_for_line(STANDBY_MARKER);
        Self {
            master,
            standby,
            proxies,
            start_broker,
            data,
            _runtime: runtime,
        }
    }

    fn url(&self) -> String {
        format!(
            "failover:({},{})?maxReconnectDelay=50",
            self.proxies[0].url(),
            self.proxies[1].url()
        )
    }

    /// Kills the master, waits for the takeover, and restarts the killed broker as the standby.
    fn kill_master(&mut self) {
        self.master.signal("KILL");
        self.proxies[0].go_offline();
        let url = self.standby.wait_for_line(MASTER_MARKER);
        self.master = std::mem::replace(&mut self.standby, (self.start_broker)(self.data.path()));
        self.standby.wait_for_line(STANDBY_MARKER);
        // The clients are admitted last, so that they do not finish their work before the next
        // kill.
        self.proxies.reverse();
        self.proxies[0].set_target(&url);
    }

    fn process_orders(&mut self, data: DataSet, repeat: usize, kills: usize) {
        let mut run = DistributedRun::start(&self.url(), data, repeat);
        for kill in 1..=kills {
            run.wait_for_emails(run.expected_emails() * kill / (kills + 2));
            self.kill_master();
        }
        run.finish();
    }
}

#[test]
fn every_order_gets_its_email_when_the_master_is_killed() {
    Pair::start(corriere).process_orders(DataSet::sample(), 1, 2);
}

#[test]
#[ignore = "needs the Northwind orders in `CORRIERE_ORDERS_DIR`"]
fn every_northwind_order_gets_its_email_when_the_master_is_killed() {
    Pair::start(corriere).process_orders(DataSet::northwind(), 1, 2);
}

#[test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
fn rust_and_java_clients_lose_nothing_when_the_master_is_killed_20_times() {
    let mut pair = Pair::start(corriere);
    let mut java = Program::spawn(
        tempfile::tempdir().unwrap(),
        &mut java::command("FailoverLoad", &[pair.url()]),
    );
    java.wait_for_line("started");
    pair.process_orders(DataSet::sample(), 6, 20);
    let output = java.wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    println!("{}", output.stdout);
}

#[test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
fn every_order_produces_an_email_even_if_the_activemq_master_is_killed() {
    Pair::start(activemq).process_orders(DataSet::sample(), 3, 2);
}

#[test]
fn standby_exits_successfully_on_sigterm() {
    let pair = Pair::start(corriere);
    pair.standby.signal("TERM");
    let output = pair.standby.wait();
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (Some(0), ""),
        "{output:?}"
    );
}

#[test]
fn standby_broker_fails_the_readiness_check_until_it_becomes_the_master() {
    let data = tempfile::tempdir().unwrap();
    let mut master = corriere(data.path());
    master.wait_for_line(MASTER_MARKER);
    let arguments = [
        "broker",
        "--standby",
        "--listen=tcp://127.0.0.1:0",
        "--admin=off",
        "--data",
        data.path().to_str().unwrap(),
    ];
    let environment = [
        ("CORRIERE__MANAGEMENT__LISTEN", "127.0.0.1:0"),
        ("CORRIERE__MANAGEMENT__HEALTH_TIMEOUT", "2m"),
    ];
    let mut standby = Program::start_with(
        tempfile::tempdir().unwrap(),
        "corriere",
        arguments,
        &environment,
    );
    let address = standby.wait_for_line("management endpoint is listening on http://");
    standby.wait_for_line(STANDBY_MARKER);
    assert_eq!(get(&address, "/health/live").0, 200);
    let (status, body) = get(&address, "/health/ready");
    assert!(
        status == 503 && body.contains("standby: "),
        "{status} {body}"
    );

    master.signal("TERM");
    standby.wait_for_line(MASTER_MARKER);
    assert_eq!(get(&address, "/health/ready").0, 200);
}
