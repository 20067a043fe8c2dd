//! Tests the metrics about clients that are turned away, the fsync latency, and the bound on the
//! number of series.

use std::net::TcpStream;

use corriere::broker::BrokerAccess;
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{queue, wait_until};

use crate::admin::start;

fn value(client: &AdminClient, series: &str) -> u64 {
    let (text, prefix) = (
        client.call("GET /metrics", "").1,
        format!("corriere_{series} "),
    );
    text.lines()
        .find_map(|line| line.strip_prefix(&prefix))
        .expect(series)
        .parse()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_logins_refused_connections_and_the_certificate_expiry_are_reported() {
    let certificates = Certificates::generate();
    let pem = certificates.path("expired");
    let (app, client) = start(&format!(
        "listen = ['tcp://127.0.0.1:0?maximumConnections=1']
         tls = {{ certificate = '{pem}', private_key = '{pem}' }}
         users.ada = {{ password = 'secret', groups = ['monitors'] }}"
    ))
    .await;
    let monitor = client.as_user("ada", "secret");
    let expiry = value(&monitor, "certificate_expiry_timestamp_seconds");
    assert_eq!(1970 + expiry / (365 * 86_400), 2001);

    client.call("GET queues", "");
    client.as_user("ada", "guess").call("GET queues", "");
    assert_eq!(value(&monitor, "logins_failed_total"), 1);

    let address = app.listen_urls()[0].replace("tcp://", "");
    let _sockets = [(); 2].map(|()| TcpStream::connect(&address).unwrap());
    wait_until("the refusal", || {
        value(&monitor, "connections_refused_total") == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_fullest_destinations_have_series() {
    let (app, client) = start("").await;
    for number in 0..1_001 {
        app.broker()
            .unwrap()
            .create_destination(&queue(&format!("idle.{number}")))
            .await
            .unwrap();
    }

    client.send("queues/work", 3);
    assert_eq!(
        value(
            &client,
            r#"destination_pending_messages{kind="queue",destination="work"}"#
        ),
        3
    );
    assert_eq!(value(&client, "broker_omitted_destinations"), 2);
    assert_eq!(
        client
            .call("GET /metrics", "")
            .1
            .matches("destination_consumers{")
            .count(),
        1_000
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn fsync_of_a_send_is_measured() {
    let directory = tempfile::tempdir().unwrap();
    let builder =
        admin_application("store.max_file_length = '1MiB'").data_directory(directory.path());
    let app = builder.start().await.unwrap();
    let client = AdminClient::new(&app);
    let before = value(&client, "fsync_duration_seconds_count");
    client.send("queues/work", 1);
    assert!(value(&client, r#"fsync_duration_seconds_bucket{le="+Inf"}"#) > before);
    app.stop().await;
}
