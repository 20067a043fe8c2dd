//! Runs Kafka on loopback, as a single node or as a cluster. The benchmarks and the provider's
//! tests include this file too.
//!
//! `cargo xtask interop` copies the jars to `kafka` in the target directory. `CORRIERE_KAFKA` names
//! another directory.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{env, fs};

use super::free_port;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
const CLUSTER_ID: &str = "Y29ycmllcmUtdGVzdHMtMQ";
/// Flags that favour a quick start over peak speed.
const JVM_FLAGS: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xmx512m \
                         -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote \
                         -Dorg.slf4j.simpleLogger.defaultLogLevel=warn \
                         -Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info";
/// Small buffers and short timeouts.
const COMMON_CONFIG: &str = "\
    process.roles=broker,controller
    controller.listener.names=CONTROLLER
    listeners=PLAINTEXT://{address},CONTROLLER://{controller}
    log.dirs=data
    auto.create.topics.enable=false
    broker.heartbeat.interval.ms=500
    group.initial.rebalance.delay.ms=0
    group.min.session.timeout.ms=1000
    log.cleaner.dedupe.buffer.size=2097152
    log.index.size.max.bytes=1048576";
/// Formats a node's storage, and then obeys the lines on stdin. When stdin closes, it kills the
/// node and deletes its directory, so that neither outlives the tests.
const SUPERVISOR: &str = r#"
    trap '' INT TERM
    java $JVM_FLAGS kafka.tools.StorageTool format --config server.properties "$@" >format-output 2>&1
    while read -r order; do
        case $order in
            START) java $JVM_FLAGS kafka.Kafka server.properties >output 2>&1 & node=$! ;;
            KILL) kill -KILL $node; wait; node= ;;
            *) kill -$order $node ;;
        esac
    done
    kill -KILL $node; wait; rm -rf "$0"
"#;

/// A Kafka cluster whose nodes are both brokers and controllers. Dropping the cluster kills them.
#[derive(Debug)]
pub struct Kafka {
    nodes: Vec<Node>,
    /// The addresses that have replaced `{spare}` in the configuration.
    pub spare_addresses: Vec<String>,
}

impl Kafka {
    /// Returns a single node that the tests of a process share.
    #[must_use]
    pub fn shared() -> &'static Self {
        static SHARED: OnceLock<Kafka> = OnceLock::new();
        SHARED.get_or_init(|| Self::start(1, &env::temp_dir(), ""))
    }

    /// Starts `count` nodes that store their data below `parent` and replicate every topic.
    /// `config` is appended to each `server.properties`, with the node's addresses in place of
    /// `{address}` and `{controller}`. `{spare}` stands for one more free address of each node.
    ///
    /// # Panics
    /// Panics if Kafka is not installed or fails to start.
    #[must_use]
    pub fn start(count: usize, parent: &Path, config: &str) -> Self {
        Self::start_with_users(count, parent, config, &[])
    }

    /// Starts a cluster with SCRAM users such as `SCRAM-SHA-512=[name=shop,password=secret]`.
    ///
    /// # Panics
    /// Panics if Kafka is not installed or fails to start.
    #[must_use]
    pub fn start_with_users(count: usize, parent: &Path, config: &str, users: &[&str]) -> Self {
        let free_address = || format!("127.0.0.1:{}", free_port());
        let controllers: Vec<_> = (0..count).map(|_| free_address()).collect();
        let voters = controllers
            .iter()
            .enumerate()
            .map(|(id, address)| format!("{id}@{address}"));
        let (voters, majority) = (Vec::from_iter(voters).join(","), count / 2 + 1);
        let spare_addresses: Vec<_> = (0..count).map(|_| free_address()).collect();
        let mut nodes = Vec::new();
        for (id, controller) in controllers.iter().enumerate() {
            let config = format!(
                "{COMMON_CONFIG}\nnode.id={id}\ncontroller.quorum.voters={voters}\n\
                 default.replication.factor={count}\nmin.insync.replicas={majority}\n\
                 offsets.topic.replication.factor={count}\noffsets.topic.num.partitions={count}\n{config}\n"
            );
            let address = free_address();
            let config = config
                .replace("{address}", &address)
                .replace("{spare}", &spare_addresses[id])
                .replace("{controller}", controller);
            nodes.push(Node::spawn(parent, address, &config, users));
        }

        for node in &nodes {
            node.wait_until_started();
        }
        Self {
            nodes,
            spare_addresses,
        }
    }

    /// Returns the value of `bootstrap.servers`.
    #[must_use]
    pub fn servers(&self) -> String {
        Vec::from_iter(self.nodes.iter().map(|node| node.address.as_str())).join(",")
    }

    /// Returns the connection URL, which lists all nodes.
    #[must_use]
    pub fn url(&self) -> String {
        format!("kafka://{}", self.servers())
    }

    /// Returns the URL of a service whose queues have the consumer group `group`.
    #[must_use]
    pub fn url_for(&self, group: &str) -> String {
        format!("{}?kafka.group.id={group}", self.url())
    }

    /// Kills a node with `SIGKILL`, and keeps its data.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].order("KILL");
    }

    /// Kills a node if it is running, starts it again and waits until it has joined the cluster.
    ///
    /// # Panics
    /// Panics if the node fails to start.
    pub fn restart(&mut self, node: usize) {
        let node = &self.nodes[node];
        node.order("KILL");
        fs::remove_file(node.directory.join("output")).unwrap();
        node.order("START");
        node.wait_until_started();
    }

    /// Suspends a node with `SIGSTOP`.
    pub fn pause(&self, node: usize) {
        self.nodes[node].order("STOP");
    }

    /// Lets a paused node continue.
    pub fn resume(&self, node: usize) {
        self.nodes[node].order("CONT");
    }
}

/// Returns the class path of Kafka and Spring Kafka.
///
/// # Panics
/// Panics if they are not installed.
#[must_use]
pub fn class_path() -> PathBuf {
    let binary = env::current_exe().unwrap();
    let mut candidates = binary.ancestors().map(|directory| directory.join("kafka"));
    let installed = candidates.find(|directory| directory.join("pom.xml").exists());
    let directory = env::var_os("CORRIERE_KAFKA")
        .map(PathBuf::from)
        .or(installed);
    directory
        .expect("Kafka is missing: run `cargo xtask interop`")
        .join("*")
}

#[derive(Debug)]
struct Node {
    supervisor: Child,
    directory: PathBuf,
    address: String,
}

impl Node {
    fn spawn(parent: &Path, address: String, config: &str, users: &[&str]) -> Self {
        let (parent, class_path) = (parent.canonicalize().unwrap(), class_path());
        let directory = tempfile::Builder::new()
            .prefix("kafka")
            .tempdir_in(parent)
            .unwrap()
            .keep();
        fs::write(directory.join("server.properties"), config).unwrap();

        // Kafka fetches signing keys only from a URL that the command line allows.
        let keys_url = config.lines().find_map(|line| {
            line.trim()
                .strip_prefix("sasl.oauthbearer.jwks.endpoint.url=")
        });
        let allowed_urls = format!(
            "-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={}",
            keys_url.unwrap_or_default()
        );
        let supervisor = Command::new("sh")
            .args(["-c", SUPERVISOR])
            .arg(&directory)
            .args(["--cluster-id", CLUSTER_ID])
            .args(users.iter().flat_map(|user| ["--add-scram", *user]))
            .env("CLASSPATH", class_path)
            .env("JVM_FLAGS", format!("{JVM_FLAGS} {allowed_urls}"))
            .current_dir(&directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let node = Self {
            supervisor,
            directory,
            address,
        };
        node.order("START");
        node
    }

    fn order(&self, order: &str) {
        writeln!(self.supervisor.stdin.as_ref().unwrap(), "{order}").unwrap();
    }

    fn wait_until_started(&self) {
        let start = Instant::now();
        let read = |name: &str| fs::read_to_string(self.directory.join(name)).unwrap_or_default();
        while !read("output").contains("Kafka Server started") {
            let output = read("format-output") + &read("output");
            let is_starting =
                start.elapsed() < STARTUP_TIMEOUT && !output.contains("Exiting Kafka");
            assert!(is_starting, "Kafka failed to start:\n{output}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // `wait` closes the supervisor's stdin first.
        let _ = self.supervisor.wait();
    }
}
