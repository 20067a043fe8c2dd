//! Runs the Java programs in `interop/java`, including a real ActiveMQ broker.
//!
//! The programs in `activemq6` use the ActiveMQ 6 client, Spring Boot 4 and Camel from Maven
//! Central. Those in `activemq5` use Debian's ActiveMQ 5 and Spring 4. `cargo xtask interop`
//! installs both stacks. The programs of a stack are compiled once per test binary.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::process::KillOnDrop;

const INSTALL_HINT: &str =
    "these tests need Java and ActiveMQ, which `cargo xtask interop` installs";

/// ActiveMQ 5, Spring 4 and their dependencies, as named in Debian's `/usr/share/java`.
const DEBIAN_JARS: &[&str] = &[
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

/// Builds the `java` command that runs `class` on the stack whose directory has its source.
///
/// # Panics
/// Panics with installation instructions if the programs cannot be compiled.
#[must_use]
pub fn command(class: &str, arguments: &[impl AsRef<OsStr>]) -> Command {
    let stack = Stack::of(class);
    let mut command = Command::new("java");
    command
        .args([
            "-Xmx512m",
            "-Dfile.encoding=UTF-8",
            "-cp",
            stack.class_path(),
            class,
        ])
        .args(arguments);
    command
}

/// Spawns a command built by [`command`].
///
/// # Panics
/// Panics with installation instructions if the process cannot be started.
#[must_use]
pub fn start(command: &mut Command) -> Child {
    command
        .spawn()
        .unwrap_or_else(|error| panic!("cannot start java ({error}); {INSTALL_HINT}"))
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

/// A non-persistent ActiveMQ broker in a child process, listening on a free port. The process exits
/// when its stdin closes, so it cannot outlive the tests.
#[derive(Debug)]
pub struct ActiveMq {
    /// The broker process. This handle keeps its stdin open, because the process exits when stdin
    /// closes.
    process: KillOnDrop,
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

    /// Like [`ActiveMq::start`], but with `selectorAware` virtual topics. The broker remembers
    /// their selectors in the file `cache`.
    #[must_use]
    pub fn start_selector_aware(cache: &Path) -> Self {
        Self::launch(command("Broker", &[""; 0]).env("BROKER_SELECTOR_CACHE", cache))
    }

    /// Like [`ActiveMq::start`], but with `options` in the URL on which the broker listens.
    #[must_use]
    pub fn start_with_options(options: &str) -> Self {
        Self::launch(command("Broker", &[""; 0]).env("BROKER_URL_QUERY", format!("?{options}")))
    }

    fn launch(command: &mut Command) -> Self {
        let mut process = start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let url = lines.find_map(|line| {
            line.unwrap()
                .strip_prefix("url ")
                .and_then(|url| url.split('?').next())
                .map(str::to_owned)
        });
        let url = url.unwrap_or_else(|| {
            panic!("ActiveMQ failed to start, see the output above; {INSTALL_HINT}")
        });
        Self {
            process: KillOnDrop(process),
            url,
        }
    }

    /// Returns the broker URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts what the Retry of ActiveMQ's console does, for all letters in the queue `name`.
    pub fn retry_dead_letters(&mut self, name: &str) {
        writeln!(self.process.0.stdin.as_mut().unwrap(), "{name}").unwrap();
    }

    /// Kills the broker to simulate a crash.
    pub fn kill(self) {
        drop(self);
    }
}

/// A version of ActiveMQ with the libraries of its time.
#[derive(Clone, Copy)]
enum Stack {
    ActiveMq5,
    ActiveMq6,
}

impl Stack {
    fn of(class: &str) -> Self {
        let file = format!("{}.java", class.trim_start_matches("suite."));
        if source_dir(Self::ActiveMq5.name()).join(file).exists() {
            Self::ActiveMq5
        } else {
            Self::ActiveMq6
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::ActiveMq5 => "activemq5",
            Self::ActiveMq6 => "activemq6",
        }
    }

    fn jms_package(self) -> &'static str {
        match self {
            Self::ActiveMq5 => "javax.jms",
            Self::ActiveMq6 => "jakarta.jms",
        }
    }

    fn jars(self) -> String {
        match self {
            Self::ActiveMq5 => {
                let jars: Vec<_> = DEBIAN_JARS
                    .iter()
                    .map(|jar| format!("/usr/share/java/{jar}.jar"))
                    .collect();
                jars.join(":")
            }
            Self::ActiveMq6 => {
                let directory = crate::target_dir::root().join(self.name());
                assert!(
                    directory.exists(),
                    "{} is missing; {INSTALL_HINT}",
                    directory.display()
                );
                format!("{}/*", directory.display())
            }
        }
    }

    /// Compiles the programs on first use and returns their class path.
    fn class_path(self) -> &'static str {
        static CLASS_PATHS: [OnceLock<String>; 2] = [OnceLock::new(), OnceLock::new()];
        CLASS_PATHS[self as usize].get_or_init(|| self.compile())
    }

    fn compile(self) -> String {
        let (jars, classes) = (self.jars(), classes_dir().join(self.name()));
        if classes.exists() {
            fs::remove_dir_all(&classes).unwrap();
        }
        fs::create_dir_all(&classes).unwrap();
        let mut command = Command::new("javac");
        command.args([
            "-J-XX:TieredStopAtLevel=1",
            "-encoding",
            "UTF-8",
            "-nowarn",
            "-proc:none",
        ]);
        command
            .args(["-cp", &jars, "-d"])
            .arg(&classes)
            .args(sources(self.name()));

        // Both stacks run the suite, and JMS has a different package name in each.
        for source in sources("suite") {
            let text = fs::read_to_string(&source)
                .unwrap()
                .replace("jakarta.jms", self.jms_package());
            let copy = classes.join(source.file_name().unwrap());
            fs::write(&copy, text).unwrap();
            command.arg(copy);
        }

        let output = command
            .output()
            .unwrap_or_else(|error| panic!("cannot start javac ({error}); {INSTALL_HINT}"));
        assert!(
            output.status.success(),
            "{}\n{INSTALL_HINT}",
            String::from_utf8_lossy(&output.stderr)
        );

        // The source directory has the programs' property files.
        format!(
            "{}:{}:{jars}",
            classes.display(),
            source_dir(self.name()).display()
        )
    }
}

/// Returns the directory for compiled classes. Each test binary uses a separate directory because
/// the binaries may run concurrently.
fn classes_dir() -> PathBuf {
    let binary = std::env::current_exe().unwrap();
    let name = binary.file_stem().unwrap().to_string_lossy();
    let name = name.split('-').next().unwrap_or_default();
    crate::target_dir::profile().join("java-classes").join(name)
}

fn source_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("interop/java")
        .join(name)
}

fn sources(directory: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(source_dir(directory))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    files
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "java")
        })
        .collect()
}
