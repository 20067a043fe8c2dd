//! Smoke tests for the smaller examples.

use crate::program::Program;

#[test]
fn quickstart_prints_greeting_and_stops_on_sigterm() {
    let mut quickstart = Program::start("quickstart", [""; 0]);
    quickstart.wait_until(|program| program.stdout().contains("Hello, world!"));
    // The greeting can appear before the signal handlers are installed.
    quickstart.wait_until(|program| program.stderr().contains("running until"));
    quickstart.signal("TERM");
    let output = quickstart.wait();
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn quickstart_finds_its_configuration_file() {
    for (file, code, expected) in [
        ("", 0, "vm://from-file"),
        ("missing.toml", 1, "missing.toml"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(
            directory.path().join("config.toml"),
            "broker.name = 'from-file'",
        )
        .unwrap();
        let environment = [("CORRIERE_CHECK", "1"), ("CORRIERE_CONFIG", file)];
        let output = Program::start_with(directory, "quickstart", [""; 0], &environment).wait();
        assert_eq!(output.code, Some(code), "{output:?}");
        assert!(
            output.stdout.contains(expected) || output.stderr.contains(expected),
            "{output:?}"
        );
    }
}

#[test]
fn startup_names_the_missing_configuration_file_and_so_does_an_error_that_may_follow_from_it() {
    let mut quickstart = Program::start("quickstart", [""; 0]);
    quickstart.wait_until(|program| program.stderr().contains("listener started"));
    let log = quickstart.stderr();
    assert!(log.contains("started without a store"), "{log}");
    assert!(
        quickstart
            .stderr()
            .contains("there is no configuration file `/"),
        "{}",
        quickstart.stderr()
    );

    let environment = [(
        "CORRIERE__LISTENERS__ON_GREETING__CONTAINER",
        "from_the_file",
    )];
    let output = Program::start_with(
        tempfile::tempdir().unwrap(),
        "quickstart",
        [""; 0],
        &environment,
    )
    .wait();
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output.stderr.contains("start the program in its directory"),
        "{output:?}"
    );
}

#[test]
fn orders_example_writes_one_email_and_exits() {
    let output = Program::start("orders", ["--once"]).wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    let mails = output.files("target/orders/outbox");
    assert_eq!(mails.len(), 1, "{mails:?}");
}

#[test]
fn batch_example_stores_every_reading_except_the_invalid_one() {
    let stored = |output: &str| -> u32 {
        output
            .lines()
            .filter_map(|line| line.strip_prefix("readings stored: ")?.parse::<u32>().ok())
            .sum()
    };
    let mut batch = Program::start("batch", [""; 0]);
    batch.wait_until(|program| {
        stored(&program.stdout()) >= 249 && program.stdout().contains("meter 142")
    });
    batch.wait_until(|program| program.stderr().contains("running until"));
    batch.signal("TERM");
    let output = batch.wait();
    let rejected = output.stdout.matches("rejected").count();
    assert_eq!(
        (output.code, stored(&output.stdout), rejected),
        (Some(0), 249, 1),
        "{output:?}"
    );
}

#[test]
fn request_reply_example_prints_two_quotes_and_a_timeout() {
    let output = Program::start("request_reply", [""; 0]).wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    for line in [
        "2 items cost 500 cents",
        "10 items cost 2500 cents",
        "no reply from queue://quotes within 1s",
    ] {
        assert!(output.stdout.contains(line), "{output:?}");
    }
}

#[test]
fn check_mode_validates_and_prints_the_effective_configuration() {
    let run = |environment: &[(&str, &str)]| {
        Program::start_with(
            tempfile::tempdir().unwrap(),
            "orders",
            ["--once"],
            environment,
        )
        .wait()
    };
    let valid = run(&[
        ("CORRIERE_CHECK", "1"),
        ("CORRIERE__BROKER__SEND_TIMEOUT", "7s"),
    ]);
    assert_eq!(valid.code, Some(0), "{valid:?}");
    assert!(
        valid
            .stdout
            .contains("# environment variable CORRIERE__BROKER__SEND_TIMEOUT\n")
            && valid.stdout.contains("# listener `on_order` in "),
        "{valid:?}"
    );
    assert!(
        !valid.directory.path().join("target").exists(),
        "check mode must not start the application"
    );

    let invalid = run(&[
        ("CORRIERE_CHECK", "1"),
        ("CORRIERE__BROKER__SEND_TIMEOUT", "soon"),
    ]);
    assert_eq!(invalid.code, Some(1), "{invalid:?}");
    assert!(
        invalid
            .stderr
            .contains("CORRIERE__BROKER__SEND_TIMEOUT=soon\n"),
        "{invalid:?}"
    );
}

#[test]
fn main_function_can_install_its_own_tracing_subscriber() {
    let output = Program::start("own_subscriber", [""; 0]).wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.stderr.ends_with("installing the subscriber\n"),
        "{output:?}"
    );
    assert!(
        output.stdout.contains("started") && output.stdout.contains("application stopped"),
        "{output:?}"
    );
}

#[test]
fn log_filter_is_read_from_rust_log_and_an_invalid_value_causes_a_warning() {
    let log = |filter| {
        let directory = tempfile::tempdir().unwrap();
        Program::start_with(directory, "orders", ["--once"], &[("RUST_LOG", filter)])
            .wait()
            .stderr
    };
    assert!(log("off,corriere_container=info").contains(" INFO "));
    assert_eq!(log("off,other_crate=trace"), "");
    let outcomes = log("info,corriere::outcomes=debug");
    assert!(outcomes.contains(r#"outcome="handled""#), "{outcomes}");
    let fallback = log("verbose");
    assert!(
        fallback.contains("ignoring invalid RUST_LOG `verbose`") && fallback.contains(" INFO "),
        "{fallback}"
    );
}
