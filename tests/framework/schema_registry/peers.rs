//! Confluent's serializers on the other side, and a real registry.

use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use corriere::prelude::*;
use corriere_tests::free_port;
use corriere_tests::process::KillOnDrop;
use corriere_tests::random::env_u64;
use serde_json::{Value, json};

use super::stand_in::StandIn;
use super::{
    DIRECTORY, Order, builder, bytes_of, framed, order, send, take, take_value, write_orders,
};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns a file that `cargo xtask` has put into the target directory.
fn installed(file: &str) -> PathBuf {
    let binary = std::env::current_exe().unwrap();
    let found = binary
        .ancestors()
        .map(|directory| directory.join(file))
        .find(|path| path.exists());
    found.unwrap_or_else(|| {
        panic!("`{file}` is missing: run `cargo xtask interop` or `release-check slow`")
    })
}

/// Runs `confluent.py`, and returns the bytes that it prints.
fn confluent(url: &str, arguments: &[&str]) -> Vec<u8> {
    let mut python = Command::new(installed("confluent/bin/python"));
    python.env("PYTHONDONTWRITEBYTECODE", "1");
    python
        .arg(format!("{DIRECTORY}/confluent.py"))
        .arg(url)
        .args(arguments)
        .env("NO_PROXY", "127.0.0.1");
    let output = python.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let digits = output.stdout.trim_ascii().chunks(2);
    digits
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

async fn exchange_orders(url: &str) -> Application {
    let app = builder(url, &write_orders("copies-value"))
        .start()
        .await
        .unwrap();
    send(
        &app,
        "orders",
        &Message::from_bytes(confluent(url, &["avro"])),
    )
    .await;
    assert_eq!(take_value::<Order>(&app, "orders").await, order());

    app.template()
        .unwrap()
        .convert_and_send_to("copies", &order())
        .await
        .unwrap();
    let written = String::from_iter(
        bytes_of(&take(&app, "copies").await)
            .iter()
            .map(|byte| format!("{byte:02x}")),
    );
    confluent(url, &["read", &written]);

    send(
        &app,
        "json",
        &Message::from_bytes(confluent(url, &["json"])),
    )
    .await;
    assert_eq!(take_value::<Value>(&app, "json").await, json!({ "id": 7 }));
    send(
        &app,
        "protobuf",
        &Message::from_bytes(confluent(url, &["protobuf"])),
    )
    .await;
    assert_eq!(take_value::<Proto<u32>>(&app, "protobuf").await, Proto(300));
    app
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Confluent's Python client; run `cargo xtask interop`"]
async fn confluent_reads_what_we_write_and_the_reverse() {
    let registry = StandIn::start();
    exchange_orders(&registry.url).await;
}

/// Restores the floating-point numbers that `generated.py` has written as their bits.
fn with_floats(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(with_floats).collect(),
        Value::Object(fields) => match fields.get("bits").and_then(Value::as_u64) {
            Some(bits) => json!(f64::from_bits(bits)),
            None => Value::Object(
                fields
                    .into_iter()
                    .map(|(name, field)| (name, with_floats(field)))
                    .collect(),
            ),
        },
        other => other,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Confluent's Python client; run `cargo xtask interop`"]
async fn generated_values_pass_to_and_from_confluent_unchanged() {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1).to_string();
    eprintln!("CORRIERE_SEED={seed}");
    let (registry, file) = (StandIn::start(), tempfile::NamedTempFile::new().unwrap());
    let path = file.path().to_str().unwrap();
    confluent(&registry.url, &["generate", &seed, path]);
    let cases: Vec<(Value, Vec<u8>, Value)> =
        serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();

    let app = builder(&registry.url, "write.Any.subject = 'generated-value'")
        .start()
        .await
        .unwrap();
    let mut written = Vec::new();
    for (value, body, as_confluent_reads_it) in cases {
        send(&app, "theirs", &Message::from_bytes(body)).await;
        let read: Value = take_value(&app, "theirs").await;
        for (name, expected) in with_floats(as_confluent_reads_it).as_object().unwrap() {
            assert_eq!(read.get(name), Some(expected), "{name}");
        }
        app.template()
            .unwrap()
            .convert_and_send_to("ours", &with_floats(value))
            .await
            .unwrap();
        written.push(bytes_of(&take(&app, "ours").await));
    }
    std::fs::write(path, json!(written).to_string()).unwrap();
    confluent(&registry.url, &["compare", &seed, path]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Apicurio Registry; run `cargo xtask release-check slow`"]
async fn schemas_are_shared_with_confluent_through_a_real_registry() {
    let (port, directory) = (free_port(), tempfile::tempdir().unwrap());
    let mut java = Command::new("java");
    java.args([
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-Dquarkus.http.host=127.0.0.1",
        "-Dquarkus.management.host=127.0.0.1",
        "-Dquarkus.management.port=0",
    ]);
    java.arg(format!("-Dquarkus.http.port={port}")).arg("-jar");
    java.arg(installed("apicurio/quarkus-run.jar"));
    let _server = KillOnDrop(
        java.current_dir(directory.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let start = Instant::now();
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(start.elapsed() < STARTUP_TIMEOUT, "Apicurio did not start");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let url = format!("http://127.0.0.1:{port}/apis/ccompat/v7");
    // Unlike an application's startup, the script waits for a slow first answer.
    confluent(&url, &["avro"]);
    let app = exchange_orders(&url).await;

    send(&app, "unknown", &framed(999, &[0])).await;
    let received = super::waiting_template(&app)
        .receive_and_convert_from::<Order>("unknown")
        .await;
    assert!(matches!(
        received,
        Err(TemplateError::Conversion(
            corriere::templates::ConversionError::Read { .. }
        ))
    ));
    let error = builder(&url, &format!("register = false\n{}", write_orders("new")))
        .start()
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("register the schema first"),
        "{error}"
    );
    for keys in [
        write_orders("copies-value"),
        "write.Order.subject = 'copies-value'".to_owned(),
    ] {
        let app = builder(&url, &format!("register = false\n{keys}"))
            .start()
            .await
            .unwrap();
        app.template()
            .unwrap()
            .convert_and_send_to("orders", &order())
            .await
            .unwrap();
    }
}
