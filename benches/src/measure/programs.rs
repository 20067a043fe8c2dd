//! Builds and starts the external programs that take part in a benchmark.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::options::{Safeguards, ServerKind};
use super::rabbitmq::fixture::free_port;
use crate::process::{Background, run};

/// The environment variable that names a program to run instead of the server beside this program.
const SERVER_VARIABLE: &str = "BENCH_SERVER";
/// The environment variable that names a directory with finished builds of the Rust peers.
const PEERS_VARIABLE: &str = "BENCH_PEERS";
/// The directory of the benchmark programs for third-party clients, relative to the workspace root.
const PEERS: &str = "benches/peers";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A persistent broker that runs in a child process and listens on a loopback port.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) process: Background,
    /// The URL for clients, including the credentials and the certificate that the broker requires.
    pub(super) url: String,
    /// The address of the admin API. Meaningful only if the broker is Corriere.
    pub(super) admin: SocketAddr,
    /// The time from the start of the process until it accepted a connection.
    pub(super) startup: Duration,
}

impl Server {
    pub(super) fn start(kind: ServerKind, directory: &Path) -> Result<Self> {
        Self::start_with(kind, "tcp", Safeguards::default(), directory)
    }

    /// Starts a broker that accepts the protocol with the URL scheme `scheme`.
    pub(super) fn start_with(
        kind: ServerKind,
        scheme: &str,
        safeguards: Safeguards,
        directory: &Path,
    ) -> Result<Self> {
        let (address, admin) = (free_address()?, free_address()?);
        let mut url = format!("{scheme}://{address}");
        let mut command = match kind {
            ServerKind::Corriere => Command::new(corriere_server()?),
            ServerKind::Activemq => java(directory)?,
            ServerKind::Mosquitto => Command::new("/usr/sbin/mosquitto"),
        };
        match kind {
            ServerKind::Corriere => command
                .args([
                    "broker",
                    "--listen",
                    &url,
                    "--admin",
                    &admin.to_string(),
                    "--data",
                ])
                .arg(directory),
            ServerKind::Activemq => command.args(["--persistent", &format!("--serve={url}")]),
            ServerKind::Mosquitto => {
                ensure!(scheme == "mqtt", "Mosquitto requires `--client mqtt`");
                // By default, Mosquitto drops messages once a subscriber is 1,000 behind.
                let settings = "allow_anonymous true\nmax_queued_messages 0\nlog_dest none\n";
                let file = directory.join("mosquitto.conf");
                fs::write(
                    &file,
                    format!("listener {} {}\n{settings}", address.port(), address.ip()),
                )?;
                command.arg("-c").arg(file)
            }
        };
        if safeguards != Safeguards::default() {
            ensure!(
                kind == ServerKind::Corriere,
                "--users, --tls and --policy require `--server corriere`"
            );
            let file = directory.join("broker.toml");
            let url_options = write_configuration(&file, safeguards)?;
            command.arg("--config").arg(file);
            if !url_options.is_empty() {
                url = format!("{url}?{}", url_options.join("&"));
            }
        }

        let (process, startup) = launch(&mut command, address)?;
        Ok(Self {
            process,
            url,
            admin,
            startup,
        })
    }

    /// Starts `count` NATS servers, each named `node` followed by its index. With `fsync`, a stream
    /// fsyncs each message before it confirms it. Otherwise it does every two minutes, which is the
    /// default of NATS.
    pub(super) fn start_nats(count: usize, fsync: bool, directory: &Path) -> Result<Vec<Self>> {
        let program = built("../nats/nats-server")?;
        if !program.exists() {
            run(Command::new("sh")
                .arg(Path::new(PEERS).join("install-nats.sh"))
                .arg(&program))
            .with_context(|| {
                format!(
                    "cannot install NATS; copy version 2.12 or later to {}",
                    program.display()
                )
            })?;
        }

        let ports: Vec<_> = (0..count).map(|_| free_port()).collect();
        let routes = Vec::from_iter(
            ports
                .iter()
                .map(|port| format!("'nats://127.0.0.1:{port}'")),
        )
        .join(", ");
        let mut servers = Vec::new();
        for (index, port) in ports.iter().enumerate() {
            let (address, store) = (free_address()?, directory.join(index.to_string()));
            let mut jetstream = format!("store_dir: '{}'", store.display());
            if fsync {
                jetstream += ", sync_interval: always";
            }
            let mut config = format!(
                "listen: '{address}'\nserver_name: node{index}\njetstream {{ {jetstream} }}\n"
            );
            if count > 1 {
                config += &format!(
                    "cluster {{ name: bench, listen: '127.0.0.1:{port}', routes: [{routes}] }}\n"
                );
            }
            let file = store.with_extension("conf");
            fs::write(&file, config)?;
            let mut command = Command::new(&program);
            command
                .arg("--config")
                .arg(file)
                .arg("--log")
                .arg(store.with_extension("log"));
            let (process, startup) = launch(&mut command, address)?;
            servers.push(Self {
                process,
                url: format!("nats://{address}"),
                admin: address,
                startup,
            });
        }
        Ok(servers)
    }
}

/// Starts a server and waits until it listens on `address`. Returns the process and the time that
/// it took.
pub(super) fn launch(command: &mut Command, address: SocketAddr) -> Result<(Background, Duration)> {
    let start = Instant::now();
    let mut process = Background::spawn(command.env("RUST_LOG", "error,corriere::audit=off"))?;
    while TcpStream::connect(address).is_err() {
        let is_starting = process.0.try_wait()?.is_none() && start.elapsed() < STARTUP_TIMEOUT;
        ensure!(
            is_starting,
            "{command:?} did not start listening on {address}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok((process, start.elapsed()))
}

pub(super) fn corriere_server() -> Result<PathBuf> {
    match std::env::var_os(SERVER_VARIABLE) {
        Some(program) => Ok(program.into()),
        None => built("corriere"),
    }
}

/// Writes the configuration `file` of a Corriere server, and returns the URL options that its
/// clients need.
fn write_configuration(file: &Path, safeguards: Safeguards) -> Result<Vec<String>> {
    let (mut config, mut url_options) = (String::new(), Vec::new());
    if safeguards.users {
        config += "[broker.users.bench]\npassword = 'bench'\ngroups = ['bench']\n\
                   [broker.permissions.bench]\nqueue = 'bench.>'\nread = ['bench']\nwrite = ['bench']\n";
        url_options.push("jms.userName=bench&jms.password=bench".to_owned());
    }

    if safeguards.tls {
        let (certificate, key) = (file.with_extension("pem"), file.with_extension("key"));
        let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost \
                       -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
        run(Command::new("openssl")
            .args(request.split(' '))
            .arg("-out")
            .arg(&certificate)
            .arg("-keyout")
            .arg(&key))?;
        let (certificate, key) = (certificate.display(), key.display());
        config += &format!("[broker.tls]\ncertificate = '{certificate}'\nprivate_key = '{key}'\n");
        url_options.push(format!("tls.ca={certificate}"));
    }

    if safeguards.policy {
        config += "[broker.policies.bench]\nqueue = 'bench.>'\nmax_messages = 1000000\n";
    }
    fs::write(file, config)?;
    Ok(url_options)
}

pub(super) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Resolves `path` against the directory that contains this program.
pub(super) fn built(path: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(path))
}

/// Returns a command that runs the Spring JMS benchmark program. Recompiles the program first if
/// its source has changed.
pub(super) fn java(directory: &Path) -> Result<Command> {
    let (source, classes) = (
        Path::new(PEERS).join("activemq/Bench.java"),
        built("peers/classes")?,
    );
    let jars = built("../bench-jars")?;
    ensure!(
        jars.exists(),
        "{} is missing; `cargo xtask bench` installs it",
        jars.display()
    );
    let classpath = std::env::join_paths([jars.join("*"), classes.clone()])?;
    let modified = |path: &Path| {
        path.metadata()
            .and_then(|metadata| metadata.modified())
            .ok()
    };
    if modified(&classes.join("Bench.class")) <= modified(&source) {
        run(Command::new("javac")
            .arg("-cp")
            .arg(&classpath)
            .arg("-d")
            .arg(classes)
            .arg(source))?;
    }

    let mut command = Command::new("java");
    command
        .args(["-Xms1g", "-Xmx1g", "-XX:+UseParallelGC", "-cp"])
        .arg(classpath)
        .arg("Bench");
    command.arg(format!("--data={}", directory.display()));
    Ok(command)
}

/// Returns a command that builds and runs the program `name` of the package in `peers/{package}`.
pub(super) fn rust_peer(package: &str, name: &str) -> Result<Command> {
    if let Some(directory) = std::env::var_os(PEERS_VARIABLE) {
        return Ok(Command::new(Path::new(&directory).join(name)));
    }
    let mut command = Command::new("cargo");
    command
        .args([
            "run",
            "--quiet",
            "--release",
            "--locked",
            "--bin",
            name,
            "--",
        ])
        .env("SQLX_OFFLINE", "true");
    command
        .current_dir(Path::new(PEERS).join(package))
        .env("CARGO_TARGET_DIR", built("peers")?);
    Ok(command)
}
