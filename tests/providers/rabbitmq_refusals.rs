//! Tests that a message which RabbitMQ refuses does not take its neighbours with it.

use corriere_core::{AcknowledgeMode, JmsError, Message, SendOptions, Session};
use corriere_tests::rabbitmq::RabbitMq;
use futures_util::future::join_all;

use crate::peer::{Peer, or_timeout, send_text};

/// Sends `culprit` between two runs of 20 ordinary messages, without waiting. Returns its error,
/// and those of the others.
async fn send_among_others(
    session: &Session,
    peer: &Peer,
    culprit: &Message,
) -> (JmsError, Vec<JmsError>) {
    let queue = peer.queue("mixed");
    send_text(session, &queue, "first").await;
    let ordinary = Message::from_text("ordinary");
    let options = SendOptions::default();
    let message = |number| if number == 20 { culprit } else { &ordinary };
    let sends = (0..41).map(|number| session.send(&queue, message(number), &options));
    let mut results = or_timeout(join_all(sends)).await;
    let refusal = results.remove(20).unwrap_err();
    let others = results.into_iter().filter_map(Result::err);
    (refusal, others.collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn routing_header_is_refused_before_it_is_sent() {
    let peer = Peer::rabbitmq();
    let session = peer.session(AcknowledgeMode::Auto).await;
    for name in ["CC", "BCC"] {
        let mut culprit = Message::from_text("invoice");
        culprit.set_property(name, "boss@example.com").unwrap();
        let (refusal, others) = send_among_others(&session, &peer, &culprit).await;
        assert!(others.is_empty(), "{others:?}");
        assert!(refusal.to_string().contains(name), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn oversized_message_leaves_its_neighbours_unconfirmed_only_once() {
    let server = RabbitMq::start(1, &std::env::temp_dir(), "max_message_size = 100000");
    let peer = Peer::on_rabbitmq(&server);
    let session = peer.session(AcknowledgeMode::Auto).await;
    let culprit = Message::from_bytes(vec![0; 100_001]);

    let (refusal, others) = send_among_others(&session, &peer, &culprit).await;
    assert!(!refusal.is_back_pressure(), "{refusal}");
    assert!(others.iter().all(JmsError::is_back_pressure), "{others:?}");

    let (refusal, others) = send_among_others(&session, &peer, &culprit).await;
    assert!(refusal.to_string().contains("max size"), "{refusal}");
    assert!(others.is_empty(), "{others:?}");
}
