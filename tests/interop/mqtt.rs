//! Runs the same scenarios with Paho and `mosquitto-clients` against Mosquitto and Corriere.

use std::process::Command;

use corriere::prelude::*;
use corriere_broker::internal::BrokerInternals;
use corriere_tests::application_helpers::{application_builder, start_application};
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::wait_until;
use serde::{Deserialize, Serialize};

use crate::external::output_of;

const USERS: &str = "
users.ada.password = 'right'
users.bob.password = 'right'
permissions.scenarios = { topic = 't.>', read = ['*'], write = ['*'] }
permissions.sensors = { topic = 'sensors.>', write = ['*'] }
permissions.thermostats = { topic = 'thermostats.>', read = ['*'], write = ['*'] }
";

#[derive(Deserialize)]
struct Reading {
    celsius: f64,
}

#[derive(Serialize)]
struct Advice {
    heating: bool,
}

#[jms_listener(topic = "sensors.>")]
async fn on_reading(reading: Reading) -> anyhow::Result<Advice> {
    Ok(Advice {
        heating: reading.celsius < 19.0,
    })
}

fn scenarios(broker: &str, files: &Certificates) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    command
        .args(["interop/python/mqtt_scenarios.py", broker])
        .arg(files.path("ca"));
    command
}

#[test]
#[ignore = "needs mosquitto, mosquitto-clients and python3-paho-mqtt"]
fn scenarios_pass_on_mosquitto() {
    let files = Certificates::generate();
    assert_eq!(
        output_of(scenarios("mosquitto", &files).arg(files.path("valid"))).trim(),
        "ok"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mosquitto-clients and python3-paho-mqtt"]
async fn scenarios_pass_on_corriere() {
    let (files, directory) = (Certificates::generate(), tempfile::tempdir().unwrap());
    let config = format!(
        "[broker]\nname = 'devices'\ndata_directory = '{}'\ntls.certificate = '{}'\n\
         listen = ['mqtt://127.0.0.1:0', 'mqtt+ssl://127.0.0.1:0', 'ws://127.0.0.1:0', 'wss://127.0.0.1:0']{USERS}",
        directory.path().display(),
        files.path("valid")
    );
    let app = application_builder(&config)
        .listeners([on_reading::DEF])
        .start()
        .await
        .unwrap();
    let broker = app.broker().unwrap();
    wait_until("the listener has subscribed", || {
        !broker.consumers().is_empty()
    })
    .await;
    let config = format!(
        "[broker]\nname = 'one-device'\nlisten = ['auto://127.0.0.1:0']\nquotas.connections = 1{USERS}"
    );
    let limited = Box::pin(start_application(&config)).await;

    let mut command = scenarios("corriere", &files);
    for url in app.listen_urls().into_iter().chain(limited.listen_urls()) {
        command.arg(url.rsplit_once(':').unwrap().1);
    }
    assert_eq!(
        tokio::task::spawn_blocking(move || output_of(&command))
            .await
            .unwrap()
            .trim(),
        "ok"
    );
}
