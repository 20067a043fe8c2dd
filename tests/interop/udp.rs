//! Tests the `udp://` acceptor with ActiveMQ's Java client.

use corriere::broker::BrokerAccess;
use corriere_core::provider::AcknowledgeMode;
use corriere_core::{ConnectionFactory, Message, SendOptions};
use corriere_tests::admin_client::admin_application;
use corriere_tests::client_helpers::queue;
use corriere_tests::java;

use crate::external::{address, output_of};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ's client"]
async fn java_client_sends_and_receives_small_and_fragmented_messages_over_udp() {
    let app = admin_application("listen = ['udp://127.0.0.1:0', 'tcp://127.0.0.1:0']")
        .start()
        .await
        .unwrap();
    let factory = ConnectionFactory::from_url(&format!("tcp://{}", address(&app, "tcp"))).unwrap();
    let connection = factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let large = Message::from_text("y".repeat(1_000_000));
    session
        .send(&queue("large"), &large, &SendOptions::default())
        .await
        .unwrap();

    let output = output_of(&java::command(
        "UdpClient",
        &[format!("udp://{}", address(&app, "udp"))],
    ));
    assert_eq!(
        output.lines().collect::<Vec<_>>(),
        ["sent 200", "received 200", "large 1000000", "rejected"]
    );
    let stats = app
        .broker()
        .unwrap()
        .counts(&queue("orders"))
        .unwrap_or_default();
    assert_eq!((stats.acknowledged, stats.pending), (200, 0));
    connection.close().await.unwrap();
    app.stop().await;
}
