//! The configurations of Debian's `activemq` package, and a comparison with that broker.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::tempdir;

use super::Migration;
use crate::support::Server;

const MAIN: &str = "/etc/activemq/instances-available/main/activemq.xml";
const EXAMPLES: &str = "/usr/share/doc/activemq/examples/conf";
const CLASS_PATH: &str = "/usr/share/activemq/lib/*:/usr/share/activemq/lib/optional/*";
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/migrate");
const INSTALL_HINT: &str = "`cargo xtask interop` installs Debian's `activemq` package";

fn files_in(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory)
        .expect(INSTALL_HINT)
        .map(|entry| entry.unwrap().path())
        .collect()
}

#[test]
#[ignore = "needs Debian's activemq package"]
fn every_packaged_configuration_is_translated() {
    let mut files = files_in(Path::new(EXAMPLES));
    files.retain(|path| fs::read_to_string(path).is_ok_and(|text| text.contains("</broker>")));
    assert!(files.len() > 10, "{files:?}");
    for file in files {
        let directory = tempdir().unwrap();
        let migration = Migration::run(directory.path(), file.to_str().unwrap());
        // Each part of these files is known, so the report has specific advice.
        assert!(
            !migration.output.contains("is not translated;"),
            "{file:?}: {:#?}",
            migration.changes
        );
        let is_open =
            migration.settings.contains("0.0.0.0") && !migration.settings.contains("users_file");
        assert!(!is_open, "{file:?}: {}", migration.settings);
    }
    Migration::run(tempdir().unwrap().path(), MAIN).assert_changes(&[]);
}

/// Copies a configuration with its properties, so that it opens one free port on the loopback
/// interface.
fn copy_rebound(file: &Path, directory: &Path) {
    for neighbour in files_in(file.parent().unwrap()) {
        if neighbour
            .extension()
            .is_some_and(|it| it == "properties" || it == "config")
        {
            fs::copy(&neighbour, directory.join(neighbour.file_name().unwrap())).unwrap();
        }
    }

    let mut xml = fs::read_to_string(file).unwrap();
    for (from, to) in [
        ("0.0.0.0:61616", "127.0.0.1:0"),
        ("127.0.0.1:61616", "127.0.0.1:0"),
        ("createConnector=\"true\"", "createConnector=\"false\""),
        // The security example needs Jetty and Jasypt's Spring support, which Debian's broker
        // lacks.
        ("<import resource=\"jetty-demo.xml\"/>", ""),
        (
            "org.jasypt.spring4.properties.Encryptable",
            "org.springframework.beans.factory.config.",
        ),
        ("<constructor-arg ref=\"configurationEncryptor\" />", ""),
        ("credentials-enc", "credentials"),
    ] {
        xml = xml.replace(from, to);
    }
    fs::write(directory.join("activemq.xml"), xml).unwrap();
}

#[test]
#[ignore = "needs Java and Debian's activemq package"]
fn translated_configuration_routes_and_authorizes_as_the_original_does() {
    let example = |name: &str| Path::new(EXAMPLES).join(name);
    // Each observation shows that the file has an effect on the scenarios.
    let cases = [
        (
            PathBuf::from(MAIN),
            "dead letter of work.normal: ActiveMQ.DLQ\n",
        ),
        (
            example("activemq-throughput.xml"),
            "null logs in with null: allowed",
        ),
        (
            example("activemq-static-network-broker1.xml"),
            "dead letter of work.normal: DLQ.work.normal",
        ),
        (
            example("activemq-security.xml"),
            "user reads queue://GUEST.Q: denied",
        ),
        (
            Path::new(FIXTURES).join("shop/activemq.xml"),
            "queue review: [order 500, return 500]",
        ),
    ];
    let mut java = Command::new("java");
    java.args(["-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", CLASS_PATH])
        .arg(format!("{FIXTURES}/Scenarios.java"));
    let mut brokers = Vec::new();
    for (file, _) in &cases {
        let directory = tempdir().unwrap();
        copy_rebound(file, directory.path());
        Migration::run(directory.path(), "activemq.xml");
        let server = Server::start(directory.path(), "--config broker.toml");
        java.arg(directory.path()).arg(&server.url);
        brokers.push((server, directory));
    }
    let working_directory = tempdir().unwrap();
    let output = java
        .current_dir(working_directory.path())
        .output()
        .expect(INSTALL_HINT);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    for ((file, observation), (_, directory)) in cases.iter().zip(&brokers) {
        let [expected, actual] = ["activemq.txt", "corriere.txt"]
            .map(|name| fs::read_to_string(directory.path().join(name)).unwrap());
        assert!(expected.contains(observation), "{file:?}: {expected}");
        for (expected, actual) in expected.lines().zip(actual.lines()) {
            assert_eq!(actual, expected, "{file:?}");
        }
        assert_eq!(actual.len(), expected.len(), "{file:?}");
    }
}
