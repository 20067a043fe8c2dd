//! Tests e-mail delivery when the SMTP server fails. No e-mail may be lost. An e-mail may be sent
//! twice only if the server's success response was lost.

use std::collections::{BTreeMap, BTreeSet};

use crate::expected::valid_orders;
use crate::mail_server::{AcceptedMail, MailServer};
use crate::program::{Output, Program};

fn start(server: &MailServer, environment: &[(&str, &str)]) -> Program {
    let directory = tempfile::tempdir().unwrap();
    let url = server.url();
    Program::start_with(
        directory,
        "order_pipeline",
        ["--json", "--smtp", &url],
        environment,
    )
}

/// Returns the expected e-mail `Message-ID` for each valid order in the sample data.
fn expected() -> BTreeSet<String> {
    valid_orders()
        .iter()
        .map(|row| format!("<order-{}@corriere.example>", row["order_id"]))
        .collect()
}

fn ids(accepted: &[AcceptedMail]) -> BTreeSet<String> {
    accepted
        .iter()
        .map(|accepted| accepted.id.clone())
        .collect()
}

/// Asserts that the server sent exactly one success response for each expected e-mail.
fn assert_each_once(accepted: &[AcceptedMail]) {
    let mut confirmations = BTreeMap::<_, u32>::new();
    for accepted in accepted.iter().filter(|accepted| accepted.confirmed) {
        *confirmations.entry(accepted.id.clone()).or_default() += 1;
    }
    assert_eq!(
        confirmations.keys().cloned().collect::<BTreeSet<_>>(),
        expected()
    );
    assert!(
        confirmations.values().all(|count| *count == 1),
        "{confirmations:?}"
    );
}

fn assert_all_sent(output: &Output) {
    assert_eq!(output.code, Some(0), "{output:?}");
    let json = output.json();
    assert_eq!(
        (json.orders, json.emails, json.dead_letters),
        (320, 300, 20)
    );
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn every_email_is_delivered_once() {
    let server = MailServer::start();
    let output = start(&server, &[]).wait();
    assert_all_sent(&output);
    assert_eq!(output.json().redeliveries, 0);
    assert_each_once(&server.accepted());
    let to: BTreeSet<_> = server
        .accepted()
        .into_iter()
        .flat_map(|accepted| accepted.to)
        .collect();
    assert_eq!(
        to,
        valid_orders()
            .into_iter()
            .map(|mut row| row.remove("email").unwrap())
            .collect()
    );
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn delivery_resumes_after_server_outage() {
    let mut server = MailServer::start();
    server.set_mode("down");
    let mut program = start(&server, &[]);
    program.wait_until(|program| program.stderr().matches("onnection refused").count() > 3);
    server.set_mode("accept");
    program.wait_until(|_| server.accepted().len() > 50);
    server.set_mode("down");
    let refused = program.stderr().matches("onnection refused").count();
    program.wait_until(|program| program.stderr().matches("onnection refused").count() > refused);
    server.set_mode("accept");
    let output = program.wait();
    assert_all_sent(&output);
    assert!(output.json().redeliveries > 3);
    assert_each_once(&server.accepted());
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn temporarily_rejected_email_is_retried() {
    let mut server = MailServer::start();
    server.set_mode("busy");
    let mut program = start(&server, &[]);
    program.wait_until(|program| program.stderr().matches("450").count() > 3);
    server.set_mode("accept");
    let output = program.wait();
    assert_all_sent(&output);
    assert_each_once(&server.accepted());
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn permanently_rejected_email_is_dead_lettered_without_retry() {
    let orders = valid_orders();
    let rejected = &orders[7]["email"];
    let count = orders
        .iter()
        .filter(|row| row["email"] == *rejected)
        .count();
    let mut server = MailServer::start();
    server.set_mode(&format!("reject {rejected}"));
    let output = Program::start("order_pipeline", ["--smtp", &server.url()]).wait();
    assert_eq!(output.code, Some(0), "{output:?}");

    let line = |name: &str| {
        let line = output
            .stdout
            .lines()
            .find_map(|line| line.trim_start().strip_prefix(name));
        line.and_then(|count| count.trim().parse::<usize>().ok())
            .unwrap_or_else(|| panic!("{name}: {output:?}"))
    };
    assert_eq!(
        (line("mail rejected"), line("dead letters"), line("e-mails")),
        (count, 20 + count, 300 - count)
    );
    assert_eq!(line("redeliveries"), 0);
    assert!(
        output
            .stderr
            .contains("mail rejected: 550 5.1.1 no such user"),
        "{output:?}"
    );
    assert_eq!(ids(&server.accepted()).len(), 300 - count);
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn failed_login_is_retried_and_password_is_not_logged() {
    let mut server = MailServer::start_with_auth("shop", "s3cret@1");
    server.set_mode("locked");
    let url = format!("smtp://shop:s3cret%401@{}", server.address());
    let environment = [("SMTP_URL", url.as_str()), ("RUST_LOG", "trace")];
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["--json", "--sink", "smtp"];
    let mut program = Program::start_with(directory, "order_pipeline", arguments, &environment);
    program.wait_until(|program| program.stderr().matches("535").count() > 3);
    server.set_mode("accept");
    let output = program.wait();
    assert_all_sent(&output);
    assert_each_once(&server.accepted());
    assert!(!output.stderr.contains("s3cret"), "{output:?}");
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn email_is_resent_only_if_the_server_sent_no_success_response() {
    let mut server = MailServer::start();
    server.set_mode("lose");
    let mut program = start(&server, &[]);
    program.wait_until(|_| server.accepted().len() > 3);
    server.set_mode("accept");
    let output = program.wait();
    assert_all_sent(&output);
    assert_each_once(&server.accepted());
}

#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn send_is_retried_after_timeout() {
    let mut server = MailServer::start();
    server.set_mode("hang");
    let mut program = start(&server, &[("CORRIERE__LISTENERS__ON_EMAIL__TIMEOUT", "1s")]);
    program.wait_until(|program| {
        program
            .stderr()
            .matches("exceeded its `timeout` of 1s")
            .count()
            > 3
    });
    server.set_mode("accept");
    let output = program.wait();
    assert_all_sent(&output);
    // Duplicates are possible: the server may accept an e-mail after the client has timed out.
    assert_eq!(ids(&server.accepted()), expected());
}

#[cfg(unix)]
#[test]
#[ignore = "needs Python and aiosmtpd; run `cargo xtask interop`"]
fn pending_sends_do_not_block_shutdown() {
    // This timeout exceeds the test's own, so the test fails unless shutdown cancels the sends.
    let long_timeout = [("CORRIERE__LISTENERS__ON_EMAIL__TIMEOUT", "1h")];
    for mode in ["hang", "busy"] {
        let mut server = MailServer::start();
        server.set_mode("accept");
        let mut program = start(&server, &long_timeout);
        program.wait_until(|_| server.accepted().len() > 20);
        server.set_mode(mode);
        if mode == "busy" {
            program.wait_until(|program| program.stderr().contains("450"));
        }
        program.signal("TERM");
        let output = program.wait();
        assert_eq!(output.code, Some(1), "{output:?}");
        assert!(
            output.stderr.contains("interrupted by SIGTERM"),
            "{output:?}"
        );
        let accepted = server.accepted().len() as u64;
        assert_eq!(
            output.json().emails,
            accepted,
            "{mode}: acknowledged e-mails must match accepted e-mails"
        );
    }
}
