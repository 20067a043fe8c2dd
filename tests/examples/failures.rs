//! Tests how the order pipeline handles malformed input, an unusable outbox directory, stalled
//! processing and termination signals.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::expected::sample_dir;
use crate::program::{EXAMPLES_DIR, Output, Program};

/// Copies the sample CSV files to a temporary directory, lets `change` modify them, and runs the
/// pipeline on the result.
fn run_with_modified_sample(change: impl FnOnce(&Path)) -> Output {
    let directory = tempfile::tempdir().unwrap();
    for file in ["orders.csv", "order_lines.csv"] {
        fs::copy(sample_dir().join(file), directory.path().join(file)).unwrap();
    }
    change(directory.path());
    run_in(
        directory,
        &[
            "--json",
            "--outbox",
            "outbox",
            "--orders",
            "orders.csv",
            "--lines",
            "order_lines.csv",
        ],
    )
}

fn run_in(directory: TempDir, arguments: &[&str]) -> Output {
    Program::start_in(directory, "order_pipeline", arguments).wait()
}

fn append(path: &Path, row: &[u8]) {
    let mut text = fs::read(path).unwrap();
    text.extend_from_slice(row);
    fs::write(path, text).unwrap();
}

/// Asserts that the run failed with the expected error before processing any orders.
fn assert_startup_error(output: &Output, expected: &str) {
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output.stderr.contains(expected),
        "{expected:?} is not in {:?}",
        output.stderr
    );
    assert_eq!(output.stdout, "");
    assert!(!output.directory.path().join("outbox").exists());
}

#[test]
fn error_for_a_row_with_too_few_fields_includes_the_location() {
    let output = run_with_modified_sample(|folder| {
        append(&folder.join("orders.csv"), "6000,2025-01-01,é\n".as_bytes());
    });
    assert_startup_error(&output, "orders.csv:320:18: expected 14 fields, found 3");
}

#[test]
fn error_for_a_row_with_too_many_fields_includes_the_location() {
    let output = run_with_modified_sample(|folder| {
        append(
            &folder.join("order_lines.csv"),
            b"5001,\"a,\"\"b\",1,2,0.00,more\n",
        );
    });
    assert_startup_error(
        &output,
        "order_lines.csv:838:23: expected 5 fields, found 6",
    );
}

#[test]
fn error_for_an_unterminated_quote_includes_the_location() {
    let output = run_with_modified_sample(|folder| {
        append(
            &folder.join("order_lines.csv"),
            b"5001,\"Rooibos,1.00,1,0.00\n",
        );
    });
    assert_startup_error(&output, "order_lines.csv:838:6: unterminated quoted field");
}

#[test]
fn error_for_invalid_utf8_includes_the_location() {
    let output = run_with_modified_sample(|folder| {
        append(
            &folder.join("order_lines.csv"),
            b"5001,Caf\xe9,1.00,1,0.00\n",
        );
    });
    assert_startup_error(&output, "order_lines.csv:838:9: invalid UTF-8");
}

#[test]
fn missing_input_file_is_reported() {
    let output =
        run_with_modified_sample(|folder| fs::remove_file(folder.join("order_lines.csv")).unwrap());
    assert_startup_error(&output, "cannot read order_lines.csv");
}

#[test]
fn orders_option_requires_the_lines_option() {
    let output = run_in(tempfile::tempdir().unwrap(), &["--orders", "orders.csv"]);
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(output.stderr.contains("--lines"), "{output:?}");
}

#[test]
fn startup_fails_if_outbox_is_a_file() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("outbox"), "a file").unwrap();
    let output = run_in(directory, &["--outbox", "outbox"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output
            .stderr
            .contains("outbox is a file; expected a directory"),
        "{output:?}"
    );
}

#[cfg(target_os = "linux")]
#[test]
fn startup_fails_if_outbox_is_not_writable() {
    let output = run_in(tempfile::tempdir().unwrap(), &["--outbox", "/proc/self"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output.stderr.contains("cannot write /proc/self: "),
        "{output:?}"
    );
    assert_eq!(output.stdout, "");
}

#[test]
fn placeholders_in_outbox_path_are_not_expanded() {
    let output = run_in(tempfile::tempdir().unwrap(), &["--outbox", "$${env:HOME}"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.files("$${env:HOME}").len(), 300);
}

#[cfg(unix)]
#[test]
fn non_utf8_outbox_path_is_rejected() {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    let arguments = [OsStr::new("--outbox"), OsStr::from_bytes(b"out\xffbox")];
    let output = Program::start("order_pipeline", arguments).wait();
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output
            .stderr
            .contains(r#"outbox path "out\xFFbox" is not valid UTF-8"#),
        "{output:?}"
    );
}

#[test]
fn pipeline_stops_without_dead_lettering_if_the_outbox_cannot_be_written() {
    let directory = tempfile::tempdir().unwrap();
    // A directory at the target path makes the write fail.
    fs::create_dir_all(directory.path().join("outbox/order-5001.eml")).unwrap();
    let output = run_in(directory, &["--outbox", "outbox", "--sink", "files"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    let cause = "order_pipeline: outbox: cannot write outbox/order-5001.eml: Is a directory";
    assert!(output.stderr.contains(cause), "{output:?}");
    assert!(output.stdout.starts_with("orders "), "{output:?}");
    assert!(
        !output.stdout.contains("\n  outbox"),
        "outbox errors must not cause dead letters: {output:?}"
    );
    let left = output.directory.path().join("outbox/.order-5001.eml.part");
    assert!(!left.exists());
}

#[cfg(unix)]
#[test]
fn stalled_run_times_out_and_reports_pending_messages() {
    let directory = tempfile::tempdir().unwrap();
    let outbox = directory.path().join("outbox");
    fs::create_dir(&outbox).unwrap();
    // Opening a FIFO that has no reader blocks forever.
    nix::unistd::mkfifo(
        &outbox.join(".order-5001.eml.part"),
        nix::sys::stat::Mode::S_IRWXU,
    )
    .unwrap();
    let arguments = ["--outbox", "outbox", "--stall-timeout", "5", "--json"];
    let environment = [("CORRIERE__LISTENERS__ON_EMAIL__SHUTDOWN_TIMEOUT", "1s")];
    let output = Program::start_with(directory, "order_pipeline", arguments, &environment).wait();
    assert_eq!(output.code, Some(1), "{output:?}");
    let missing = "no progress for 5s: 320 of 320 orders published, 0 pending on `orders`";
    assert!(output.stderr.contains(missing), "{output:?}");
    let json = output.json();
    assert_eq!((json.orders, json.dead_letters), (320, 20));
    assert!(json.emails < 300, "{json:?}");
}

/// Starts the pipeline, sends it `signal` while it is processing orders, and waits for the process
/// to exit.
fn interrupt(signal: &str) -> Output {
    let mut program = Program::start(
        "order_pipeline",
        ["--json", "--outbox", "outbox", "--repeat", "1000000"],
    );
    program.wait_until(|program| {
        program.count_files("outbox") > corriere_tests::short_or_full(10, 100)
    });
    program.signal(signal);
    program.wait()
}

#[cfg(unix)]
#[test]
fn signal_makes_the_pipeline_stop_gracefully_and_print_a_summary() {
    for signal in ["INT", "TERM"] {
        let output = interrupt(signal);
        assert_eq!(output.code, Some(1), "{output:?}");
        assert!(
            output
                .stderr
                .contains(&format!("interrupted by SIG{signal}")),
            "{output:?}"
        );
        let json = output.json();
        assert!(json.orders >= json.emails + json.dead_letters, "{json:?}");
        // In-flight deliveries completed, so every file is an acknowledged e-mail and no temporary
        // files remain.
        assert_eq!(output.files("outbox").len() as u64, json.emails);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn pipeline_keeps_running_if_the_log_cannot_be_written() {
    let directory = tempfile::tempdir().unwrap();
    let full = fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let output = Command::new(EXAMPLES_DIR.join("order_pipeline"))
        .args(["--json", "--sink", "count"])
        .current_dir(directory.path())
        .stderr(full)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("\"orders\":320"),
        "{output:?}"
    );
}
