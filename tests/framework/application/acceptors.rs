//! Tests how the embedded broker validates and binds its listen addresses.

use std::net::{TcpListener, TcpStream};

use corriere::config::Document;
use corriere::prelude::*;
use corriere_tests::application_helpers::application_from;

use crate::{application, startup_errors};

fn address(url: &str) -> &str {
    url.strip_prefix("tcp://").unwrap()
}

#[tokio::test]
async fn broker_on_port_zero_binds_a_free_port_and_releases_it_when_stopped() {
    let config =
        "[broker]\nname = \"listening\"\nlisten = [\"tcp://127.0.0.1:0\", \"tcp://127.0.0.1:0\"]";
    let app = application(config).listeners([]).start().await.unwrap();
    let urls = app.listen_urls();
    assert_eq!(urls.len(), 2);
    for url in &urls {
        assert!(
            url.starts_with("tcp://127.0.0.1:") && !url.ends_with(":0"),
            "{url}"
        );
        TcpStream::connect(address(url)).unwrap();
    }
    app.stop().await;
    for url in &urls {
        TcpStream::connect(address(url)).unwrap_err();
        TcpListener::bind(address(url)).unwrap();
    }
}

#[tokio::test]
async fn embedded_broker_does_not_listen_on_a_port_by_default() {
    let app = application("[broker]\nname = \"silent\"")
        .listeners([])
        .start()
        .await
        .unwrap();
    assert!(app.listen_urls().is_empty());
    app.stop().await;
}

#[tokio::test]
async fn startup_fails_if_the_listen_address_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("tcp://{}", taken.local_addr().unwrap());
    let config =
        format!("[broker]\nname = \"taken-port\"\nlisten = [\"tcp://127.0.0.1:0\", \"{url}\"]");
    let errors = startup_errors(application(&config).listeners([])).await;
    assert_eq!(errors.len(), 1);
    let start = format!(
        "`broker.listen` (config.toml:3:10): cannot listen on `{url}`: port is already in use; \
         choose another port, or 0 for any free port"
    );
    assert_eq!(errors[0].lines().next(), Some(start.as_str()));
    assert!(
        !corriere::broker::Broker::running().contains(&"taken-port".to_owned()),
        "broker should have stopped"
    );
}

#[tokio::test]
async fn startup_fails_if_the_listen_url_is_invalid_or_not_a_loopback_address() {
    for (url, part) in [
        ("tcp://0.0.0.0:0", "can be reached from other machines"),
        (
            "kafka://127.0.0.1:0",
            "unsupported scheme `kafka` in listen URL",
        ),
        (
            "tcp://127.0.0.1:0?maximumConections=1",
            "did you mean `maximumConnections`?",
        ),
    ] {
        let config = format!("[broker]\nname = \"refused-address\"\nlisten = [\"{url}\"]");
        let errors = startup_errors(application(&config).listeners([])).await;
        assert!(
            errors[0].starts_with("`broker.listen` (config.toml:3:12): "),
            "{}",
            errors[0]
        );
        assert!(
            errors[0].contains(part) && errors[0].contains(url.split('?').next().unwrap()),
            "{}",
            errors[0]
        );
    }
}

#[tokio::test]
async fn listen_addresses_are_validated_before_the_broker_starts() {
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "[broker]\nname = \"unstarted\"\ndata_directory = {:?}\nlisten = [\"tcp://127.0.0.1:0\", \"tpc://127.0.0.1:0\", \
         \"tcp://127.0.0.1:0?maximumConnections=0&wireFormat.maxFrameSize=1\", \"tcp://[::]:0\"]\n\
         [templates.t]\nconnection_factory = \"none\"",
        directory.path()
    );
    assert!(
        application(&config).listeners([]).check().is_err(),
        "check should fail too"
    );

    let errors = startup_errors(application(&config).listeners([])).await;
    let expected = [
        "`templates.t.connection_factory` (config.toml:6:22): unknown connection factory `none`",
        "`broker.listen` (config.toml:4:33): unsupported scheme `tpc` in listen URL \
         `tpc://127.0.0.1:0`; did you mean `tcp://127.0.0.1:0`?",
        "`broker.listen` (config.toml:4:54): `tcp://127.0.0.1:0`: option `maximumConnections` is \
         `0`; expected a positive number of connections",
        "`broker.listen` (config.toml:4:54): `tcp://127.0.0.1:0`: option `wireFormat.maxFrameSize` \
         is `1`; expected at least 65536 bytes",
        "`broker.listen` (config.toml:4:122): `tcp://[::]:0` can be reached from other machines",
    ];
    assert_eq!(errors.len(), expected.len(), "{errors:#?}");

    for (error, expected) in errors.iter().zip(expected) {
        assert!(error.starts_with(expected), "{error}");
    }
    assert_eq!(
        directory.path().read_dir().unwrap().count(),
        0,
        "data directory should be untouched"
    );
}

#[tokio::test]
async fn error_for_an_invalid_listen_address_names_the_source_environment_variable() {
    let document =
        Document::from_text("config.toml", "[broker]\nname = \"variable-address\"").unwrap();
    let document =
        document.with_environment([("CORRIERE__BROKER__LISTEN", "tcp://127.0.0.1:1?maximum=1")]);
    let errors = startup_errors(application_from(document).listeners([])).await;
    let start = "`broker.listen` (environment variable CORRIERE__BROKER__LISTEN): `tcp://127.0.0.1:1`: unknown \
         option";
    assert!(errors[0].starts_with(start), "{}", errors[0]);
}

#[tokio::test]
async fn error_does_not_reveal_a_listen_address_that_comes_from_a_secret_env_var() {
    let document = Document::from_text(
        "config.toml",
        "[broker]\nname = \"unseen-address\"\nlisten = ['${env:ADDRESS_SECRET}']",
    )
    .unwrap();
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("tcp://{}", port.local_addr().unwrap());
    let option = |option: &str| format!("tcp://127.0.0.1:0?{option}");
    for (value, part) in [
        (
            "127.0.0.1:0".to_owned(),
            "; expected addresses such as `tcp://127.0.0.1:61616`",
        ),
        (
            "tpc://127.0.0.1:0".to_owned(),
            "; unsupported scheme; did you mean `tcp`?",
        ),
        (
            "tcp://0.0.0.0:0".to_owned(),
            "; cannot listen on a non-loopback address without authentication; ",
        ),
        (taken, "; cannot bind: port is already in use; "),
        (
            option("maximumConections=1"),
            "; unknown option; did you mean `maximumConnections`?",
        ),
        (option("zzz=1"), "; unknown option"),
        (
            option("maximumConnections=1&maximumConnections=2"),
            "; duplicate option `maximumConnections`",
        ),
        (
            option("maximumConnections=many"),
            "; option `maximumConnections` must be a positive number of connections",
        ),
    ] {
        let document = document
            .clone()
            .with_environment([("ADDRESS_SECRET", value.as_str())]);
        let errors = startup_errors(application_from(document).listeners([])).await;
        assert!(
            errors[0].contains("environment variable `ADDRESS_SECRET`; ")
                && errors[0].contains(part),
            "{}",
            errors[0]
        );
        assert!(
            !errors[0].contains(&value) && !errors[0].contains("many"),
            "{}",
            errors[0]
        );
    }
}
