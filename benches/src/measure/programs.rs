//! Builds and starts the external programs that take part in a benchmark.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::options::ServerKind;
use crate::process::{Background, run};

/// The directory of the benchmark programs for third-party clients, relative to the workspace root.
const PEERS: &str = "benches/peers";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The Debian jars that ActiveMQ and Spring JMS need.
const JARS: &str = "activemq-broker activemq-client activemq-kahadb-store activemq-openwire-legacy activemq-protobuf \
    activemq-jaas activemq-stomp hawtbuf hawtbuf-proto geronimo-jms_1.1_spec geronimo-jta-1.2-spec geronimo-j2ee-management-1.1-spec \
    slf4j-api slf4j-nop jcl-over-slf4j commons-net jackson-core jackson-databind jackson-annotations spring3-core \
    spring3-beans spring3-context spring3-aop spring3-expression spring3-transaction spring3-messaging spring3-jms \
    activemq-jdbc-store commons-dbcp2 commons-pool2 postgresql";

/// A persistent broker that runs in a child process and listens on a loopback port.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) process: Background,
    pub(super) url: String,
    /// The address of the admin API. Meaningful only if the broker is Corriere.
    pub(super) admin: SocketAddr,
    /// The time from the start of the process until it accepted a connection.
    pub(super) startup: Duration,
}

impl Server {
    pub(super) fn start(kind: ServerKind, directory: &Path) -> Result<Self> {
        Self::start_with_scheme(kind, "tcp", directory)
    }

    /// Starts a broker that accepts the protocol with the URL scheme `scheme`. The ramqp broker always uses AMQP.
    pub(super) fn start_with_scheme(kind: ServerKind, scheme: &str, directory: &Path) -> Result<Self> {
        let (address, admin) = (free_address()?, free_address()?);
        let url = format!("{}://{address}", if kind == ServerKind::Ramqp { "amqp" } else { scheme });
        let mut command = match kind {
            ServerKind::Corriere => Command::new(built("../dist/corriere")?),
            ServerKind::Activemq => java(directory)?,
            ServerKind::Ramqp => ramqp_broker()?,
        };
        match kind {
            ServerKind::Corriere => command
                .args(["broker", "--listen", &url, "--admin", &admin.to_string(), "--data"])
                .arg(directory),
            ServerKind::Activemq => command.args(["--persistent", &format!("--serve={url}")]),
            ServerKind::Ramqp => {
                command.args(["--listen", &address.to_string(), "--data-dir"]).arg(directory)
            }
        };
        let start = Instant::now();
        let mut process = Background::spawn(command.env("RUST_LOG", "error"))?;
        while TcpStream::connect(address).is_err() {
            let is_starting = process.0.try_wait()?.is_none() && start.elapsed() < STARTUP_TIMEOUT;
            ensure!(is_starting, "{command:?} did not start listening on {address}");
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(Self { process, url, admin, startup: start.elapsed() })
    }
}

pub(super) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Resolves `path` against the directory that contains this program.
pub(super) fn built(path: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(path))
}

/// Returns a command that runs the Spring JMS benchmark program. Recompiles the program first if its source
/// has changed.
pub(super) fn java(directory: &Path) -> Result<Command> {
    let (source, classes) = (Path::new(PEERS).join("activemq/Bench.java"), built("peers/classes")?);
    let jars = JARS.split_whitespace().map(|jar| PathBuf::from(format!("/usr/share/java/{jar}.jar")));
    let classpath = std::env::join_paths(jars.chain([classes.clone()]))?;
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    if modified(&classes.join("Bench.class")) <= modified(&source) {
        run(Command::new("javac").arg("-cp").arg(&classpath).arg("-d").arg(classes).arg(source))?;
    }
    let mut command = Command::new("java");
    command.args(["-Xms256m", "-Xmx1g", "-cp"]).arg(classpath).arg("Bench");
    command.arg(format!("--data={}", directory.display()));
    Ok(command)
}

/// Returns a command that builds and runs the benchmark program for the third-party Rust client `name`.
pub(super) fn rust_peer(name: &str) -> Result<Command> {
    let mut command = Command::new("cargo");
    command.args(["run", "--quiet", "--release", "--locked", "--bin", name, "--"]);
    command.current_dir(Path::new(PEERS).join("rust")).env("CARGO_TARGET_DIR", built("peers")?);
    Ok(command)
}

fn ramqp_broker() -> Result<Command> {
    let program = built("peers/bin/ramqp-brokerd")?;
    if !program.exists() {
        let install = "install ramqp-broker --version 0.9.5 --features store-redb --locked --root";
        run(Command::new("cargo").args(install.split(' ')).arg(built("peers")?))?;
    }
    Ok(Command::new(program))
}
