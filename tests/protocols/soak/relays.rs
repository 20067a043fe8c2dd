//! The applications that move messages from a lane's first queue to its second one.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::process::KillOnDrop;

use super::openwire::factory;
use super::server::{Endpoints, PASSWORD};

/// ActiveMQ's client and its dependencies, as named in Debian's `/usr/share/java`.
const JARS: [&str; 6] = [
    "activemq-client",
    "geronimo-j2ee-management-1.1-spec",
    "geronimo-jms_1.1_spec",
    "hawtbuf",
    "slf4j-api",
    "slf4j-nop",
];

/// Starts the relays of the lanes `java` and `udp`. The source is embedded, so that the test binary
/// can be copied.
pub(super) fn start_java(output: &Path, endpoints: &Endpoints) -> KillOnDrop {
    let source = output.join("Relay.java");
    fs::write(&source, include_str!("Relay.java")).unwrap();
    let class_path = JARS
        .map(|jar| format!("/usr/share/java/{jar}.jar"))
        .join(":");
    let mut command = Command::new("java");
    command
        .args([
            "-Xmx128m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            &class_path,
        ])
        .arg(source);
    command.arg(endpoints.certificates.path("ca")).arg(PASSWORD);
    command.args([endpoints.openwire.to_string(), endpoints.udp.to_string()]);
    command
        .stdin(Stdio::piped())
        .stdout(File::create(output.join("java.log")).unwrap());
    KillOnDrop(
        command
            .spawn()
            .expect("`cargo xtask interop` installs Java and ActiveMQ's client"),
    )
}

#[derive(Clone, Serialize, Deserialize)]
struct Parcel {
    number: u64,
    text: String,
}

const ACCEPTED: Queue<Parcel> = Queue::new("saga-in");
const SORTED: Queue<Parcel> = Queue::new("saga-sorted");
const DELIVERED: Queue<Parcel> = Queue::new("saga-out");

/// Delivers a parcel after a message to itself and a timeout.
#[derive(Serialize, Deserialize)]
struct Shipment {
    parcel: Parcel,
}

#[corriere::saga(key = number)]
impl Shipment {
    #[start(queue = ACCEPTED)]
    async fn accepted(parcel: Parcel, saga: &mut Saga<Self>) -> Self {
        saga.send(SORTED, &parcel);
        Self { parcel }
    }

    #[on(queue = SORTED)]
    async fn sorted(&mut self, parcel: Parcel, saga: &mut Saga<Self>) {
        self.parcel = parcel;
        saga.timeout(Self::ARRIVED, Duration::from_millis(200));
    }

    #[timeout]
    async fn arrived(&mut self, saga: &mut Saga<Self>) {
        saga.send(DELIVERED, &self.parcel);
        saga.complete();
    }
}

/// Starts the application of the lane `saga`, with an SQLite database in `directory`.
pub(super) async fn start_saga(directory: &Path, endpoints: &Endpoints) -> Application {
    let builder = Application::without_config()
        .listeners(Shipment::DEFS)
        .connection_factory("broker", factory(endpoints, "saga"))
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/sagas.db", directory.display()),
        );
    or_timeout(builder.start()).await.unwrap()
}
