//! Tests of connection setup, capabilities and connection errors.

use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{ConnectionFactory, JmsError};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::peer::{Peer, or_timeout};

over_each_peer! {
    client_id_is_exclusive_to_one_connection,
    broker_with_no_configured_users_accepts_any_credentials
        except RabbitMq "ACCESS_REFUSED"
        except Postgres "password authentication failed",
    connection_reports_the_capabilities_of_its_broker,
}

async fn client_id_is_exclusive_to_one_connection(peer: &Peer) {
    let client_id = peer.queue("client").name().to_owned();
    let factory = peer.factory(&format!("jms.clientID={client_id}"));
    let first = or_timeout(factory.create_connection()).await.unwrap();
    let error = or_timeout(factory.create_connection()).await.unwrap_err();
    assert!(error.to_string().contains(&client_id), "{error}");

    if peer.is_embedded() {
        assert!(
            !error.to_string().contains(first.id().as_str()),
            "connection id disclosed: {error}"
        );
    }

    match error {
        JmsError::Provider(ProviderError::ClientIdInUse {
            client_id: rejected,
            holder,
        }) => {
            assert_eq!(rejected, client_id);
            assert!(!holder.is_empty());
        }
        other => panic!("{other}"),
    }
    or_timeout(first.close()).await.unwrap();
    or_timeout(factory.create_connection()).await.unwrap();
}

async fn broker_with_no_configured_users_accepts_any_credentials(peer: &Peer) {
    or_timeout(
        peer.factory("jms.userName=shop&jms.password=secret")
            .create_connection(),
    )
    .await
    .unwrap();
}

async fn connection_reports_the_capabilities_of_its_broker(peer: &Peer) {
    let capabilities = peer.connect("").await.capabilities();
    assert_eq!(
        capabilities.has(Capability::BrokerRedelivery),
        peer.is_corriere()
    );
    assert_eq!(
        capabilities.has(Capability::Authentication),
        !peer.is_embedded()
    );
    assert!(capabilities.has(Capability::IndividualAcknowledge));
    assert!(capabilities.has(Capability::DurableSubscriptions));
    assert_eq!(capabilities.has(Capability::Browse), !peer.is_rabbitmq());
    assert!(capabilities.has(Capability::ExplicitCredit));
}

async fn unreachable_reason(url: &str) -> String {
    match or_timeout(
        ConnectionFactory::from_url(url)
            .unwrap()
            .create_connection(),
    )
    .await
    .unwrap_err()
    {
        JmsError::Provider(ProviderError::Unreachable {
            url: reported,
            reason,
        }) => {
            assert_eq!(reported, url);
            reason
        }
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn connection_refused_error_includes_url() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("tcp://{}", listener.local_addr().unwrap());
    drop(listener);
    let reason = unreachable_reason(&url).await;
    assert!(reason.to_lowercase().contains("refused"), "{reason}");
}

#[tokio::test]
async fn server_that_does_not_speak_openwire_is_reported_as_unreachable() {
    for (response, expected) in [
        (
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            "is not using OpenWire",
        ),
        (b"\0\0\0\x01\x0a", "is not an OpenWire broker"),
        (b"", "closed"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("tcp://{}", listener.local_addr().unwrap());
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(response).await.unwrap();
            stream.shutdown().await.unwrap();
            // Read to the end so that closing the socket does not send a TCP reset.
            tokio::io::copy(&mut stream, &mut tokio::io::sink())
                .await
                .unwrap();
        };
        let (reason, ()) = tokio::join!(unreachable_reason(&url), server);
        assert!(reason.contains(expected), "{reason}");
    }
}

#[tokio::test]
async fn connection_url_must_include_a_port() {
    let factory = ConnectionFactory::from_url("tcp://localhost").unwrap();
    let error = or_timeout(factory.create_connection()).await.unwrap_err();
    assert!(
        matches!(error, JmsError::Provider(ProviderError::Address { .. })),
        "{error}"
    );
    assert_eq!(
        error.to_string(),
        "invalid broker URL `tcp://localhost`: expected `tcp://HOST:PORT`"
    );
}
