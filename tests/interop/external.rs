//! Runs short-lived client programs against an application.

use std::process::Command;

use corriere::Application;
use corriere::broker::BrokerAccess;

/// Runs a program to completion and returns its standard output. Fails if it does not succeed in
/// five minutes.
pub(crate) fn output_of(command: &Command) -> String {
    let mut limited = Command::new("timeout");
    limited
        .arg("300")
        .arg(command.get_program())
        .args(command.get_args());
    let output = limited
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(
        output.status.success(),
        "{command:?}: {}\n{stdout}{stderr}",
        output.status
    );
    stdout.into_owned()
}

/// Returns the `HOST:PORT` of the listener with the given URL scheme.
pub(crate) fn address(app: &Application, scheme: &str) -> String {
    app.listen_urls()
        .iter()
        .find_map(|url| url.strip_prefix(scheme)?.strip_prefix("://"))
        .unwrap()
        .to_owned()
}
