//! Tests that a real Prometheus server can scrape the admin API, and tests the sample dashboard and
//! alert rules.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use corriere::broker::BrokerAccess;
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::client_helpers::eventually;
use corriere_tests::free_port;
use corriere_tests::http_client::agent;
use corriere_tests::process::KillOnDrop;
use serde_json::{Value, json};

use crate::examples::program::{EXAMPLES_DIR, workspace};
use crate::external::output_of;

const USERS: &str = "
users.sender = { password = 'secret' }
users.prometheus = { password = 'secret', groups = ['monitors'] }
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus"]
async fn prometheus_scrapes_the_depth_of_a_stalled_queue() {
    let app = admin_application(USERS).start().await.unwrap();
    let client = AdminClient::new(&app).as_user("sender", "secret");
    client.send("queues/a%22b%5Cc", 3);
    let directory = tempfile::tempdir().unwrap();

    let metrics = directory.path().join("metrics.txt");
    fs::write(&metrics, client.call("GET /metrics", "").1).unwrap();
    let lint = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(File::open(metrics).unwrap())
        .status();
    assert!(lint.unwrap().success());

    let job = json!({
        "job_name": "corriere",
        "scrape_interval": "2s",
        "basic_auth": { "username": "prometheus", "password": "secret" },
        "static_configs": [{ "targets": [app.admin_url().unwrap().trim_start_matches("http://")] }],
    });
    fs::write(
        directory.path().join("config.yml"),
        json!({ "scrape_configs": [job] }).to_string(),
    )
    .unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut command = Command::new("prometheus");
    command.args([
        "--config.file=config.yml",
        "--storage.tsdb.path=data",
        "--log.level=error",
    ]);
    command
        .arg(format!("--web.listen-address={address}"))
        .current_dir(directory.path());
    let _server = KillOnDrop(command.stdin(Stdio::null()).spawn().unwrap());

    let query = "corriere_destination_pending_messages and on(destination) \
                 corriere_destination_stalled{reason='no_consumer'}";
    let agent = agent();
    eventually("Prometheus has the series", || {
        let response = agent
            .get(format!("http://{address}/api/v1/query"))
            .query("query", query)
            .call();
        let body: Value = response
            .and_then(|mut it| it.body_mut().read_json())
            .map_err(|it| it.to_string())?;
        let series = &body["data"]["result"][0];
        let is_expected =
            series["metric"]["destination"] == r#"a"b\c"# && series["value"][1] == "3";
        if is_expected {
            Ok(())
        } else {
            Err(body.to_string())
        }
    })
    .await;
}

#[test]
#[ignore = "needs Prometheus and stomp.py"]
fn every_query_of_the_dashboard_and_every_metric_of_the_alerts_has_data() {
    let mut script = Command::new("/usr/bin/python3");
    script.arg("interop/python/monitoring.py");
    script.args([
        EXAMPLES_DIR.with_file_name("corriere"),
        workspace().join("broker/server/deploy"),
    ]);
    output_of(script.args([free_port().to_string(), free_port().to_string()]));
}

#[test]
#[ignore = "needs Prometheus"]
fn sample_alerts_fire_on_failures_and_are_otherwise_silent() {
    output_of(Command::new("promtool").args(["test", "rules", "interop/alert_cases.yml"]));
    output_of(Command::new("promtool").args(["test", "rules", "interop/service_alert_cases.yml"]));
}

#[test]
fn every_sample_alert_has_a_test_case_and_links_to_its_runbook_entry() {
    assert_documented(
        "broker/server/deploy/alerts.yml",
        "docs/broker/runbook.md",
        "tests/interop/alert_cases.yml",
    );
    assert_documented(
        "container/observability/alerts.yml",
        "docs/reference/alerts.md",
        "tests/interop/service_alert_cases.yml",
    );
}

fn assert_documented(rules_path: &str, runbook_path: &str, cases_path: &str) {
    let read = |path: &str| fs::read_to_string(workspace().join(path)).unwrap();
    let rules = read(rules_path);
    let runbook = read(runbook_path);
    let cases = read(cases_path);

    let mut alerts = Vec::new();
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap();
        let link = format!("runbook_url: {runbook_path}#{}\n", name.to_lowercase());
        assert!(
            rule.contains(&link),
            "{name} does not link to its runbook entry"
        );
        assert!(
            cases.contains(&format!("alertname=\"{name}\"")),
            "{name} has no test case"
        );
        assert!(rule.contains("summary: "), "{name} has no summary");
        assert!(rule.contains("severity: "), "{name} has no severity");
        alerts.push(name);
    }
    let entries: Vec<_> = runbook
        .lines()
        .filter_map(|line| line.strip_prefix("## "))
        .collect();
    assert_eq!(alerts, entries);
}
