//! `cargo xtask interop`: the tests that need external programs, and a short run of those that
//! depend on thread timing.
//!
//! These tests are marked `#[ignore]` and start the programs themselves. They fail if a program is
//! missing.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{panic, thread};

use anyhow::{Context, Result, ensure};
use xshell::{Cmd, Shell, cmd};

use crate::programs::{install_from_conda_forge, install_node_packages, succeeds};
use crate::slow::SLOW_TESTS;
use crate::tiers::Tier;
use crate::workspace::{Workspace, check_filters, run_tests};
use crate::{book, deny};

/// The Debian packages that the interop tests need, as `(name, command)` pairs. The shell command
/// succeeds if the package is installed.
const PACKAGES: &[(&str, &str)] = &[
    (
        "activemq",
        "test -e /usr/share/activemq/lib/activemq-broker.jar",
    ),
    ("chromium", "command -v chromium"),
    ("default-jdk-headless", "javac -version"),
    ("iproute2", "PATH=$PATH:/usr/sbin:/sbin command -v ip"),
    (
        "libactivemq-java",
        "test -e /usr/share/java/activemq-client.jar",
    ),
    ("libbtm-java", "test -e /usr/share/java/btm.jar"),
    (
        "libgeronimo-j2ee-connector-1.5-spec-java",
        "test -e /usr/share/java/geronimo-j2ee-connector-1.5-spec.jar",
    ),
    (
        "libspring-jms-java",
        "test -e /usr/share/java/spring3-jms.jar",
    ),
    (
        "libspring-context-java",
        "test -e /usr/share/java/spring3-context.jar",
    ),
    (
        "libspring-messaging-java",
        "test -e /usr/share/java/spring3-messaging.jar",
    ),
    (
        "libjackson2-databind-java",
        "test -e /usr/share/java/jackson-databind.jar",
    ),
    (
        "libmqtt-client-java",
        "test -e /usr/share/java/mqtt-client.jar",
    ),
    ("libprotobuf-java", "test -e /usr/share/java/protobuf.jar"),
    ("libslf4j-java", "test -e /usr/share/java/slf4j-nop.jar"),
    (
        "libcommons-dbcp2-java",
        "test -e /usr/share/java/commons-dbcp2.jar",
    ),
    (
        "libcommons-pool2-java",
        "test -e /usr/share/java/commons-pool2.jar",
    ),
    ("tzdata", "test -e /usr/share/zoneinfo/Europe/Rome"),
    ("xz-utils", "command -v xz"),
    (
        "libpostgresql-jdbc-java",
        "test -e /usr/share/java/postgresql.jar",
    ),
    (
        "mariadb-server",
        "test -x /usr/sbin/mariadbd && command -v mariadb-install-db && command -v mariadb",
    ),
    ("postgresql", "ls /usr/lib/postgresql/*/bin/initdb"),
    (
        "rabbitmq-server",
        "test -e /usr/lib/rabbitmq/bin/rabbitmq-server",
    ),
    ("python3-venv", "python3 -c 'import ensurepip'"),
    ("python3-psycopg2", "/usr/bin/python3 -c 'import psycopg2'"),
    ("python3-pika", "/usr/bin/python3 -c 'import pika'"),
    (
        "python3-aiosmtpd",
        "/usr/bin/python3 -c 'import aiosmtpd' || python3 -c 'import aiosmtpd'",
    ),
    ("mosquitto", "test -x /usr/sbin/mosquitto"),
    ("mosquitto-clients", "command -v mosquitto_rr"),
    (
        "python3-paho-mqtt",
        "/usr/bin/python3 -c 'import paho.mqtt'",
    ),
    ("maven", "command -v mvn"),
    ("npm", "npm --version"),
    // Building librdkafka.
    ("g++", "command -v cc && command -v c++"),
    ("cmake", "command -v cmake"),
    ("libssl-dev", "pkg-config --exists openssl"),
    ("make", "command -v make"),
    ("pkg-config", "command -v pkg-config"),
    // The tests of the alerts.
    ("prometheus", "command -v prometheus && command -v promtool"),
    // Building and testing the Debian package.
    ("adduser", "test -x /usr/sbin/adduser"),
    ("dpkg-dev", "command -v dpkg-shlibdeps"),
    ("openssl", "command -v openssl"),
    ("procps", "command -v pgrep"),
    ("systemd", "test -x /lib/systemd/systemd"),
    // The clients in the protocol matrix.
    ("libsasl2-modules", "ls /usr/lib/*/sasl2/libplain.so"),
    ("python3-qpid-proton", "/usr/bin/python3 -c 'import proton'"),
    ("python3-stomp", "/usr/bin/python3 -c 'import stomp'"),
    (
        "python3-websocket",
        "/usr/bin/python3 -c 'import websocket'",
    ),
];

/// The further packages that [`SLOW_TESTS`] need.
const SLOW_PACKAGES: &[(&str, &str)] = &[
    ("libaxis-java", "test -e /usr/share/java/axis.jar"),
    ("slapd", "test -x /usr/sbin/slapd"),
    ("ldap-utils", "command -v ldapmodify"),
    ("libnet-stomp-perl", "perl -MNet::Stomp -MJSON::PP -e 1"),
    (
        "libqpid-proton11-dev",
        "test -e /usr/include/proton/proactor.h",
    ),
    (
        "libqpid-proton-cpp12-dev",
        "test -e /usr/include/proton/container.hpp",
    ),
    ("mono-mcs", "command -v mcs && command -v mono"),
    ("php-cli", "command -v php"),
    ("php-stomp", "php --ri stomp"),
    ("libpq-dev", "test -e /usr/include/postgresql/libpq-fe.h"),
    ("python3-slixmpp", "/usr/bin/python3 -c 'import slixmpp'"),
    ("python3-zeep", "/usr/bin/python3 -c 'import zeep'"),
    ("ruby", "command -v ruby"),
    ("ruby-stomp", "ruby -rstomp -e 1"),
];

/// The variable that names an installation of RabbitMQ 4. If it is set, the tests use that
/// installation instead of Debian's RabbitMQ 3.
pub(crate) const RABBITMQ4_VARIABLE: &str = "CORRIERE_RABBITMQ4";
const RABBITMQ4_PACKAGE: &str = "rabbitmq-server=4.2";

/// The file that pins Kafka and Spring Kafka.
const KAFKA_POM: &str = "providers/kafka/tests/java/pom.xml";
/// The file that pins the ActiveMQ 6 client, Spring Boot and Camel.
const CLIENTS_POM: &str = "tests/interop/java/activemq6/pom.xml";
const SPRING_AMQP_POM: &str = "tests/providers/spring_amqp/pom.xml";
const EXAMPLE_POM: &str = "examples/clients/java/pom.xml";
const BENCH_POM: &str = "benches/peers/activemq/pom.xml";
const COPY_JARS_GOAL: &str =
    "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies";

/// The file that pins Confluent's Python client.
const CONFLUENT_REQUIREMENTS: &str = "tests/framework/schema_registry/requirements.txt";
/// A release that Maven Central has as a program.
const APICURIO_VERSION: &str = "3.3.3";
const COPY_ARTIFACT_GOAL: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy";

/// A release that Maven Central has as a distribution.
const ARTEMIS_VERSION: &str = "2.56.0";
pub(crate) const ARTEMIS_VARIABLE: &str = "CORRIERE_ARTEMIS";
/// A part of the name of each test that needs Artemis.
const ARTEMIS_TESTS: &str = "artemis";
/// A part of the name of each test that needs MySQL instead of MariaDB.
const MYSQL_TESTS: &str = "mysql_8";
/// The name of each function that a test starts as a process. Run directly, such a function would
/// pass without checking anything.
pub(crate) const CHILD_PROCESSES: &str = "::child_main";
const SHORT_SERVICE_TESTS: &str = "service_suite::short::";
/// The seeds and the further deployments of the service suite, which only `release-check` has time
/// for.
pub(crate) const LONG_SERVICE_TESTS: &str = "service_suite::long::";

/// The variable that sets the duration of each chaos scenario.
pub(crate) const CHAOS_SECONDS_VAR: &str = "CORRIERE_CHAOS_SECONDS";

/// The variable that names the directory of the Northwind orders, which are not part of this
/// repository.
const ORDERS_VARIABLE: &str = "CORRIERE_ORDERS_DIR";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Only install the peers and build the tests of the extended tier.
    #[arg(long)]
    no_run: bool,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    // The installation mostly waits for downloads and the disk.
    let mut build = Command::from(Tier::Extended.cargo_test(workspace).arg("--no-run")).spawn()?;
    let installed = install_peers(workspace);
    ensure!(build.wait()?.success(), "cannot build the tests");
    installed?;
    if options.no_run {
        return Ok(());
    }

    deny::run(workspace)?;
    book::run(workspace, &book::Options::default())?;
    // The chaos tests and the mixed soak are short here. `cargo xtask soak` runs them for longer.
    for tier in Tier::ALL {
        let mut ignored = tier.cargo_test(workspace).args(["--", "--ignored"]);
        for name in SLOW_TESTS.iter().chain([
            &ARTEMIS_TESTS,
            &MYSQL_TESTS,
            &LONG_SERVICE_TESTS,
            &SHORT_SERVICE_TESTS,
            &CHILD_PROCESSES,
        ]) {
            ignored = ignored.args(["--skip", name]);
        }
        let ignored = skip_missing_orders(workspace, ignored);
        run_tests(
            ignored
                .env(CHAOS_SECONDS_VAR, "10")
                .env_remove(RABBITMQ4_VARIABLE),
        )?;
    }

    // Each of these starts many processes, which must not starve other tests or lose their leases
    // to them.
    let service_suite = Tier::Extended
        .cargo_test(workspace)
        .env_remove(RABBITMQ4_VARIABLE);
    run_tests(service_suite.args(["--", "--ignored", "--test-threads=2", SHORT_SERVICE_TESTS]))
}

/// Adds a filter to `tests` if the Northwind orders are not available.
pub(crate) fn skip_missing_orders<'a>(workspace: &Workspace, tests: Cmd<'a>) -> Cmd<'a> {
    if workspace.shell.var_os(ORDERS_VARIABLE).is_some() {
        return tests;
    }
    eprintln!(
        "warning: skipping the tests on the Northwind orders, because {ORDERS_VARIABLE} is not set"
    );
    tests.args(["--skip", "northwind"])
}

/// Installs the servers and clients that the ignored tests start, if they are missing.
pub(crate) fn install_peers(workspace: &Workspace) -> Result<()> {
    let shell = &workspace.shell;
    install_packages(shell)?;
    thread::scope(|scope| {
        // Maven mostly waits for downloads, so it runs beside the other steps.
        let (maven_shell, target) = (
            shell.clone(),
            workspace.metadata.target_directory.as_std_path(),
        );
        let downloads = scope.spawn(move || install_from_maven_central(&maven_shell, target));
        install_nats(workspace)?;
        install_node_packages(shell)?;
        install_confluent_client(workspace)?;
        downloads
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

/// Installs what [`SLOW_TESTS`] need, and builds the Java client of the examples.
pub(crate) fn install_slow_peers(workspace: &Workspace) -> Result<()> {
    let shell = &workspace.shell;
    install_peers(workspace)?;
    install_missing_of(shell, SLOW_PACKAGES.iter())?;
    install_pgbouncer(workspace)?;
    build_axis_transport(workspace)?;
    maven(shell, EXAMPLE_POM)
        .arg("package")
        .run()
        .with_context(|| format!("cannot build {EXAMPLE_POM}"))
}

/// Runs the providers' tests that need Artemis.
pub(crate) fn run_on_artemis(workspace: &Workspace) -> Result<()> {
    let tests = workspace
        .cargo_test()
        .args(["--test=providers", "--", "--ignored", ARTEMIS_TESTS]);
    run_tests(tests.env(ARTEMIS_VARIABLE, install_artemis(workspace)?))
}

/// Unpacks Artemis into the target directory, unless it is there, and returns its directory.
pub(crate) fn install_artemis(workspace: &Workspace) -> Result<PathBuf> {
    let shell = &workspace.shell;
    let directory = workspace.metadata.target_directory.join("artemis");
    let name = format!("apache-artemis-{ARTEMIS_VERSION}");
    let home = directory.join(&name).into_std_path_buf();
    if home.exists() {
        return Ok(home);
    }

    install_maven(shell)?;
    cmd!(
        shell,
        "mvn --batch-mode --quiet {COPY_ARTIFACT_GOAL} -DoutputDirectory={directory}"
    )
    .arg(format!(
        "-Dartifact=org.apache.artemis:apache-artemis:{ARTEMIS_VERSION}:tar.gz:bin"
    ))
    .run()
    .context("cannot download Artemis")?;
    let archive = directory.join(format!("{name}-bin.tar.gz"));
    cmd!(
        shell,
        "tar --extract --file {archive} --directory {directory}"
    )
    .run()?;
    shell.remove_path(archive)?;
    Ok(home)
}

/// Repeats the RabbitMQ provider's tests on RabbitMQ 4.
pub(crate) fn run_on_rabbitmq4(workspace: &Workspace) -> Result<()> {
    let rabbitmq4 = find_or_install_rabbitmq4(workspace)?;
    let provider_suite = workspace
        .cargo_test()
        .args(["--test=providers", "--", "--ignored", "rabbitmq"])
        .args(["--skip", CHILD_PROCESSES]);
    run_tests(provider_suite.env(RABBITMQ4_VARIABLE, rabbitmq4))
        .context("the provider suite failed on RabbitMQ 4")
}

/// Runs the tests that depend most on the server with the oldest and the newest PostgreSQL that the
/// guide names.
pub(crate) fn run_on_other_postgres_versions(workspace: &Workspace) -> Result<()> {
    let binaries = || {
        workspace
            .cargo_test()
            .args(["--test=providers", "--test=optional"])
    };
    let filters = [
        "postgres_conforms",
        "claims_read_as_few_pages",
        "outbox::schemas::",
        "outbox::sql_sends::",
        "statement_stores_the_same_rows_as_single_sends",
    ];
    check_filters(binaries(), &filters)?;

    for version in [13, 18] {
        let (name, package) = (
            format!("postgresql{version}"),
            format!("postgresql={version}"),
        );
        let installation = install_from_conda_forge(workspace, &name, &package)?;
        let tests = binaries().args(["--", "--ignored"]).args(filters);
        run_tests(tests.env("CORRIERE_POSTGRES", installation))
            .with_context(|| format!("the tests failed on PostgreSQL {version}"))?;
    }
    Ok(())
}

/// Runs the tests of the MySQL dialect on MySQL itself.
pub(crate) fn run_on_mysql(workspace: &Workspace) -> Result<()> {
    // The tests use MariaDB's client for both servers.
    install_missing(&workspace.shell, |package| package == "mariadb-server")?;
    install_nats(workspace)?;
    let installation = install_from_conda_forge(workspace, "mysql", "mysql-server=8.4")?;

    let binaries = || {
        let names = ["--test=optional", "--test=providers", "--test=stores"];
        workspace.cargo_test().args(names)
    };
    let filters = ["mariadb", MYSQL_TESTS];
    check_filters(binaries(), &filters)?;
    let tests = binaries().args(["--", "--ignored"]).args(filters);
    run_tests(tests.env("CORRIERE_MYSQL", installation)).context("the tests failed on MySQL")
}

/// Installs the JDK, ActiveMQ, Spring, Kafka, Mosquitto, PostgreSQL and RabbitMQ if they are
/// missing.
pub(crate) fn install_for_benchmarks(workspace: &Workspace) -> Result<()> {
    let shell = &workspace.shell;
    install_missing(shell, |package| {
        matches!(
            package,
            "mosquitto" | "openssl" | "postgresql" | "rabbitmq-server"
        )
    })?;
    install_maven(shell)?;
    copy_jars(
        shell,
        BENCH_POM,
        workspace
            .metadata
            .target_directory
            .join("bench-jars")
            .as_std_path(),
    )?;
    install_kafka(workspace)
}

/// Installs valgrind if it is missing. It is not among [`PACKAGES`], because no test needs it.
pub(crate) fn install_valgrind(shell: &Shell) -> Result<()> {
    if succeeds(&cmd!(shell, "valgrind --version")) {
        return Ok(());
    }
    install(shell, &["valgrind"]).context("install valgrind and try again")
}

/// Installs Wine and a linker for Windows if they are missing.
pub(crate) fn install_wine(shell: &Shell) -> Result<()> {
    let packages = [
        ("gcc-mingw-w64-x86-64", "command -v x86_64-w64-mingw32-gcc"),
        ("wine", "command -v wine"),
        ("wine64", "command -v wineserver"),
    ];
    install_missing_of(shell, packages.iter())
}

/// Installs Chromium, and `npm` for the library that drives it, if they are missing.
pub(crate) fn install_browser(shell: &Shell) -> Result<()> {
    install_missing(shell, |package| matches!(package, "chromium" | "npm"))
}

/// Installs the JDK and ActiveMQ's client if they are missing.
pub(crate) fn install_java_client(shell: &Shell) -> Result<()> {
    install_missing(shell, |package| {
        matches!(
            package,
            "default-jdk-headless" | "libactivemq-java" | "libslf4j-java"
        )
    })
}

/// Installs all of [`PACKAGES`] that are missing.
pub(crate) fn install_packages(shell: &Shell) -> Result<()> {
    install_missing(shell, |_| true)
}

/// Installs what the feature `kafka` needs to compile. Without `apt-get`, the build itself reports
/// what is missing.
pub(crate) fn install_build_tools(shell: &Shell) -> Result<()> {
    if !succeeds(&cmd!(shell, "apt-get --version")) {
        return Ok(());
    }
    install_missing(shell, |package| {
        matches!(
            package,
            "cmake" | "g++" | "libssl-dev" | "make" | "pkg-config"
        )
    })
}

/// Installs the C compiler, PostgreSQL and psycopg2. Without `apt-get`, the build and the tests
/// report what is missing.
pub(crate) fn install_for_framework(shell: &Shell) -> Result<()> {
    if !succeeds(&cmd!(shell, "apt-get --version")) {
        return Ok(());
    }
    install_missing(shell, |package| {
        matches!(package, "g++" | "postgresql" | "python3-psycopg2")
    })
}

/// Copies the jars of Kafka and Spring Kafka to `kafka` in the target directory.
pub(crate) fn install_kafka(workspace: &Workspace) -> Result<()> {
    install_maven(&workspace.shell)?;
    copy_jars(
        &workspace.shell,
        KAFKA_POM,
        workspace
            .metadata
            .target_directory
            .join("kafka")
            .as_std_path(),
    )
}

fn install_maven(shell: &Shell) -> Result<()> {
    install_missing(shell, |package| {
        matches!(package, "default-jdk-headless" | "maven")
    })
}

/// Copies the jars that the tests need to the directory `target`.
fn install_from_maven_central(shell: &Shell, target: &Path) -> Result<()> {
    copy_jars(shell, KAFKA_POM, &target.join("kafka"))?;
    copy_jars(shell, SPRING_AMQP_POM, &target.join("spring-amqp"))?;
    copy_jars(shell, CLIENTS_POM, &target.join("activemq6"))
}

/// Copies the dependencies of `pom` from Maven Central to `directory`, unless an earlier run has
/// copied the same versions.
fn copy_jars(shell: &Shell, pom: &str, directory: &Path) -> Result<()> {
    let (wanted, marker) = (shell.read_file(pom)?, directory.join("pom.xml"));
    if shell
        .read_file(&marker)
        .is_ok_and(|installed| installed == wanted)
    {
        return Ok(());
    }
    // The jars of an earlier version would stay on the class path.
    shell.remove_path(directory)?;
    maven(shell, pom)
        .arg(COPY_JARS_GOAL)
        .arg(format!("-DoutputDirectory={}", directory.display()))
        .run()
        .with_context(|| format!("cannot download the jars listed in {pom}"))?;
    Ok(shell.write_file(marker, wanted)?)
}

fn maven<'a>(shell: &'a Shell, pom: &str) -> Cmd<'a> {
    cmd!(shell, "mvn --batch-mode --quiet --file {pom}")
}

fn install_missing(shell: &Shell, is_needed: fn(&str) -> bool) -> Result<()> {
    install_missing_of(
        shell,
        PACKAGES.iter().filter(|(package, _)| is_needed(package)),
    )
}

fn install_missing_of<'a>(
    shell: &Shell,
    packages: impl Iterator<Item = &'a (&'a str, &'a str)>,
) -> Result<()> {
    let missing: Vec<_> = packages
        .filter(|(_, probe)| !succeeds(&cmd!(shell, "sh -c {probe}")))
        .map(|(package, _)| *package)
        .collect();
    if !missing.is_empty() {
        install(shell, &missing).with_context(|| {
            format!(
                "install these Debian packages and try again: {}",
                missing.join(" ")
            )
        })?;
    }
    Ok(())
}

fn install(shell: &Shell, packages: &[&str]) -> Result<()> {
    ensure!(
        succeeds(&cmd!(shell, "apt-get --version")),
        "automatic installation requires apt-get"
    );
    let is_root = cmd!(shell, "id -u").read()? == "0";
    ensure!(
        is_root || succeeds(&cmd!(shell, "sudo --version")),
        "automatic installation requires root or sudo"
    );

    // The package `slapd` would otherwise ask for an administrator's password.
    let apt = || {
        let env = if is_root {
            cmd!(shell, "env")
        } else {
            cmd!(shell, "sudo env")
        };
        env.args(["DEBIAN_FRONTEND=noninteractive", "apt-get"])
    };
    let install = apt()
        .args(["install", "--yes", "--no-install-recommends"])
        .args(packages);
    if install.run().is_err() {
        // The package lists may be missing or out of date.
        apt().arg("update").run()?;
        install.run()?;
    }
    Ok(())
}

/// Unpacks the NATS server into the target directory, unless it is there or `CORRIERE_NATS` names
/// another.
pub(crate) fn install_nats(workspace: &Workspace) -> Result<()> {
    let (shell, program) = (
        &workspace.shell,
        workspace.metadata.target_directory.join("nats/nats-server"),
    );
    if program.exists() || shell.var_os("CORRIERE_NATS").is_some() {
        return Ok(());
    }
    cmd!(shell, "sh benches/peers/install-nats.sh {program}")
        .run()
        .context(
            "cannot install NATS; set CORRIERE_NATS to a `nats-server` of version 2.12 or later",
        )
}

/// Unpacks PgBouncer into the target directory, unless it is there or `CORRIERE_PGBOUNCER` names
/// another.
pub(crate) fn install_pgbouncer(workspace: &Workspace) -> Result<()> {
    let shell = &workspace.shell;
    let directory = workspace.metadata.target_directory.join("pgbouncer");
    if directory.join("pgbouncer").exists() || shell.var_os("CORRIERE_PGBOUNCER").is_some() {
        return Ok(());
    }
    cmd!(
        shell,
        "sh tests/providers/postgres/install-pgbouncer.sh {directory}"
    )
    .run()
    .context("cannot install PgBouncer; set CORRIERE_PGBOUNCER to version 1.21 or later")
}

/// Installs Confluent's serializers into a virtual environment, unless an earlier run has installed
/// the same version.
fn install_confluent_client(workspace: &Workspace) -> Result<()> {
    let (shell, directory) = (
        &workspace.shell,
        workspace.metadata.target_directory.join("confluent"),
    );
    let (wanted, marker) = (
        shell.read_file(CONFLUENT_REQUIREMENTS)?,
        directory.join("requirements.txt"),
    );
    if shell
        .read_file(&marker)
        .is_ok_and(|installed| installed == wanted)
    {
        return Ok(());
    }

    cmd!(shell, "python3 -m venv {directory}").run()?;
    let python = directory.join("bin/python");
    cmd!(
        shell,
        "{python} -m pip install --quiet --requirement {CONFLUENT_REQUIREMENTS}"
    )
    .run()
    .with_context(|| format!("cannot install the packages listed in {CONFLUENT_REQUIREMENTS}"))?;
    Ok(shell.write_file(marker, wanted)?)
}

/// Unpacks Apicurio Registry into the target directory, unless it is there.
pub(crate) fn install_apicurio(workspace: &Workspace) -> Result<()> {
    let (shell, directory) = (
        &workspace.shell,
        workspace.metadata.target_directory.join("apicurio"),
    );
    let name = format!("apicurio-registry-app-{APICURIO_VERSION}");
    if directory.join(format!("app/{name}.jar")).exists() {
        return Ok(());
    }

    // The files of an earlier version would stay beside the new ones.
    shell.remove_path(&directory)?;
    cmd!(
        shell,
        "mvn --batch-mode --quiet {COPY_ARTIFACT_GOAL} -DoutputDirectory={directory}"
    )
    .arg(format!(
        "-Dartifact=io.apicurio:apicurio-registry-app:{APICURIO_VERSION}:tar.gz:all"
    ))
    .run()
    .context("cannot download Apicurio Registry")?;
    let archive = directory.join(format!("{name}-all.tar.gz"));
    cmd!(
        shell,
        "tar --extract --file {archive} --directory {directory}"
    )
    .run()?;
    Ok(shell.remove_path(archive)?)
}

/// Builds Axis's JMS transport from Debian's source package, unless an earlier run has built it.
fn build_axis_transport(workspace: &Workspace) -> Result<()> {
    let (shell, jar) = (
        &workspace.shell,
        workspace.metadata.target_directory.join("axis-jms.jar"),
    );
    if jar.exists() {
        return Ok(());
    }
    cmd!(shell, "sh tests/interop/java/build-axis.sh {jar}")
        .run()
        .with_context(|| {
            format!("cannot build the JMS transport of Axis 1.4; copy its jar to {jar}")
        })
}

/// Returns the directory of RabbitMQ 4. Debian does not package it, so the default comes from
/// conda-forge.
pub(crate) fn find_or_install_rabbitmq4(workspace: &Workspace) -> Result<PathBuf> {
    let shell = &workspace.shell;
    if let Some(directory) = shell.var_os(RABBITMQ4_VARIABLE) {
        return std::fs::canonicalize(&directory)
            .with_context(|| format!("cannot open {RABBITMQ4_VARIABLE}={}", directory.display()));
    }
    install_from_conda_forge(workspace, "rabbitmq4", RABBITMQ4_PACKAGE).with_context(|| {
        format!(
            "cannot install RabbitMQ 4; set {RABBITMQ4_VARIABLE} to a conda environment with `{RABBITMQ4_PACKAGE}` \
             or to RabbitMQ's unpacked generic Unix package"
        )
    })
}
