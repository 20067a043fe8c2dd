//! Runs the Java programs in `interop/java`, including a real ActiveMQ broker.
//!
//! The programs are compiled once per test binary. They depend on several Debian packages, which
//! `cargo xtask interop` installs when run with sufficient privileges.

#![allow(clippy::unwrap_used, reason = "test helpers: a panic fails the calling test")]

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::process::KillOnDrop;

/// Debian packages required by the Java programs.
const PACKAGES: &str = "default-jdk-headless libactivemq-java libspring-jms-java libspring-context-java \
                        libspring-messaging-java libslf4j-java libjackson2-databind-java libbtm-java \
                        libgeronimo-j2ee-connector-1.5-spec-java libcommons-pool2-java libprotobuf-java";

/// The jars on the class path, as named in Debian's `/usr/share/java`. They provide ActiveMQ, Spring and
/// their dependencies.
const JARS: &[&str] = &[
    "activemq-broker",
    "activemq-client",
    "activemq-kahadb-store",
    "activemq-openwire-legacy",
    "activemq-stomp",
    "activemq-protobuf",
    "hawtbuf",
    "activemq-ra",
    "aopalliance",
    "btm",
    "commons-pool2",
    "geronimo-j2ee-connector-1.5-spec",
    "geronimo-jms_1.1_spec",
    "geronimo-jta-1.2-spec",
    "geronimo-j2ee-management-1.1-spec",
    "jackson-annotations",
    "jackson-core",
    "jackson-databind",
    "protobuf",
    "slf4j-api",
    "slf4j-nop",
    "jcl-over-slf4j",
    "spring3-core",
    "spring3-beans",
    "spring3-context",
    "spring3-aop",
    "spring3-expression",
    "spring3-transaction",
    "spring3-messaging",
    "spring3-jms",
];

/// Builds the `java` command that runs `class`.
///
/// # Panics
/// Panics with installation instructions if the programs cannot be compiled.
#[must_use]
pub fn command(class: &str, arguments: &[impl AsRef<OsStr>]) -> Command {
    let mut command = Command::new("java");
    command.args(["-Xmx512m", "-Dfile.encoding=UTF-8", "-cp", class_path(), class]).args(arguments);
    command
}

/// Spawns a command built by [`command`].
///
/// # Panics
/// Panics with installation instructions if the process cannot be started.
#[must_use]
pub fn start(command: &mut Command) -> Child {
    command.spawn().unwrap_or_else(|error| panic!("cannot start java ({error}); {}", install_hint()))
}

/// Waits for `child` to exit. On timeout, kills it and returns `None`.
///
/// # Panics
/// Panics if waiting for or killing the process fails.
pub fn wait(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(status);
        }
        thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    None
}

/// A non-persistent ActiveMQ broker in a child process, listening on a free port. The process exits when its
/// stdin closes, so it cannot outlive the tests.
#[derive(Debug)]
pub struct ActiveMq {
    /// The broker process. This handle keeps its stdin open, because the process exits when stdin closes.
    _process: KillOnDrop,
    url: String,
}

impl ActiveMq {
    /// Starts the broker.
    ///
    /// # Panics
    /// Panics with installation instructions if the broker fails to start.
    #[must_use]
    pub fn start() -> Self {
        Self::launch(&mut command("Broker", &[""; 0]))
    }

    /// Like [`ActiveMq::start`], but the broker accepts STOMP instead of OpenWire.
    #[must_use]
    pub fn start_stomp() -> Self {
        Self::launch(command("Broker", &[""; 0]).env("BROKER_SCHEME", "stomp"))
    }

    /// Like [`ActiveMq::start`], but with `sendFailIfNoSpace` and a memory limit of `bytes`.
    #[must_use]
    pub fn start_failing_above(bytes: usize) -> Self {
        Self::launch(command("Broker", &[""; 0]).env("BROKER_FAIL_ABOVE_BYTES", bytes.to_string()))
    }

    fn launch(command: &mut Command) -> Self {
        let mut process = start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let url = lines.find_map(|line| {
            line.unwrap().strip_prefix("url ").and_then(|url| url.split('?').next()).map(str::to_owned)
        });
        let url = url
            .unwrap_or_else(|| panic!("ActiveMQ failed to start, see the output above; {}", install_hint()));
        Self { _process: KillOnDrop(process), url }
    }

    /// Returns the broker URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Kills the broker to simulate a crash.
    pub fn kill(self) {
        drop(self);
    }
}

/// Compiles the programs on first use and returns their class path.
fn class_path() -> &'static str {
    static CLASS_PATH: OnceLock<String> = OnceLock::new();
    CLASS_PATH.get_or_init(|| {
        let jars: Vec<String> = JARS.iter().map(|jar| format!("/usr/share/java/{jar}.jar")).collect();
        let jars = jars.join(":");
        let classes = classes_dir();
        if classes.exists() {
            fs::remove_dir_all(&classes).unwrap();
        }
        fs::create_dir_all(&classes).unwrap();
        let mut command = Command::new("javac");
        command.args(["-encoding", "UTF-8", "-nowarn", "-cp", &jars, "-d"]).arg(&classes).args(sources());
        let output = command
            .output()
            .unwrap_or_else(|error| panic!("cannot start javac ({error}); {}", install_hint()));
        assert!(output.status.success(), "{}\n{}", String::from_utf8_lossy(&output.stderr), install_hint());
        // `cargo xtask interop` builds this jar in the target directory.
        let pool = classes.ancestors().nth(3).unwrap().join("activemq-jms-pool.jar");
        format!("{}:{jars}:{}", classes.display(), pool.display())
    })
}

/// Returns the directory for compiled classes. Each test binary uses a separate directory because the
/// binaries may run concurrently.
fn classes_dir() -> PathBuf {
    let binary = std::env::current_exe().unwrap();
    let name = binary.file_stem().unwrap().to_string_lossy();
    let name = name.split('-').next().unwrap_or_default();
    binary.parent().and_then(Path::parent).unwrap().join("java-classes").join(name)
}

fn sources() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/java");
    let mut sources = Vec::new();
    for directory in ["suite", "activemq5", "activemq6"].map(|name| root.join(name)) {
        let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        sources.extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "java")));
    }
    sources
}

fn install_hint() -> String {
    format!("these tests need Java and ActiveMQ: apt-get install --no-install-recommends {PACKAGES}")
}
