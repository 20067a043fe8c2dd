//! Tests of XA transactions in the Rust client.

use corriere_core::xa::{Vote, XaCode};
use corriere_core::{JmsError, Message, SendOptions, XaSession, Xid};

use crate::peer::{
    IMMEDIATE_REDELIVERY, Peer, first, next, nth, receive_summaries, redeliver, send_text,
};

over_each_peer! {
    rollback_redelivers_and_commit_consumes
        except RabbitMq "Unsupported(DistributedTransactions)"
        except Postgres "Unsupported(DistributedTransactions)",
    suspended_and_joined_work_commits_with_its_branch
        except RabbitMq "Unsupported(DistributedTransactions)"
        except Postgres "Unsupported(DistributedTransactions)",
    prepared_branch_is_recovered_by_another_connection
        except RabbitMq "Unsupported(DistributedTransactions)"
        except Postgres "Unsupported(DistributedTransactions)",
    misuse_is_reported_with_xa_codes
        except RabbitMq "Unsupported(DistributedTransactions)"
        except Postgres "Unsupported(DistributedTransactions)",
    prepared_branch_accepts_only_a_two_phase_commit_or_a_rollback
        except RabbitMq "Unsupported(DistributedTransactions)"
        except Postgres "Unsupported(DistributedTransactions)",
}

async fn open(peer: &Peer) -> XaSession {
    peer.connect(IMMEDIATE_REDELIVERY)
        .await
        .create_xa_session()
        .await
        .unwrap()
}

fn xid(peer: &Peer, number: u8) -> Xid {
    Xid {
        format: 1,
        global: peer.queue("xa").to_string().into(),
        branch: vec![number].into(),
    }
}

fn code<T>(result: Result<T, JmsError>) -> Option<XaCode> {
    result.err().map(|error| error.xa_code())
}

async fn rollback_redelivers_and_commit_consumes(peer: &Peer) {
    let (session, input, output) = (open(peer).await, peer.queue("in"), peer.queue("out"));
    peer.send_numbered(&input, 1).await;
    let consumer = session.create_consumer(&input).await.unwrap();
    for attempt in 1..=3 {
        let xid = xid(peer, attempt);
        session.start(&xid).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            [nth("m1", attempt.into())]
        );
        send_text(&session, &output, &format!("attempt {attempt}")).await;
        session.end(&xid).await.unwrap();
        if attempt > 1 {
            assert_eq!(session.prepare(&xid).await, Ok(Vote::Prepared));
        }
        let result = if attempt < 3 {
            session.rollback(&xid).await
        } else {
            session.commit(&xid).await
        };
        result.unwrap();
    }
    session.close().await.unwrap();
    assert_eq!(peer.drain(&output, 1).await, [first("attempt 3")]);
    peer.drain(&input, 0).await;
}

async fn suspended_and_joined_work_commits_with_its_branch(peer: &Peer) {
    let (session, other, output) = (open(peer).await, open(peer).await, peer.queue("out"));
    let (outer, inner) = (xid(peer, 1), xid(peer, 2));
    for (session, xid, text) in [
        (&session, &outer, "started"),
        (&session, &inner, "discarded"),
        (&session, &outer, "resumed"),
        (&other, &outer, "joined"),
    ] {
        session.start(xid).await.unwrap();
        send_text(session, &output, text).await;
        session.end(xid).await.unwrap();
    }
    session.rollback(&inner).await.unwrap();
    peer.drain(&output, 0).await;
    session.commit_one_phase(&outer).await.unwrap();
    assert_eq!(
        peer.drain(&output, 3).await,
        ["started", "resumed", "joined"].map(first)
    );
}

async fn prepared_branch_is_recovered_by_another_connection(peer: &Peer) {
    let (session, output, xid) = (open(peer).await, peer.queue("out"), xid(peer, 1));
    session.start(&xid).await.unwrap();
    send_text(&session, &output, "prepared").await;
    session.end(&xid).await.unwrap();
    session.prepare(&xid).await.unwrap();
    session.connection().close().await.unwrap();
    let session = open(peer).await;
    assert!(session.recover().await.unwrap().contains(&xid));
    session.commit(&xid).await.unwrap();
    assert!(!session.recover().await.unwrap().contains(&xid));
    assert_eq!(peer.drain(&output, 1).await, [first("prepared")]);
}

async fn misuse_is_reported_with_xa_codes(peer: &Peer) {
    let (session, input, empty, failed) = (
        open(peer).await,
        peer.queue("in"),
        xid(peer, 1),
        xid(peer, 2),
    );
    assert_eq!(
        code(session.commit(&empty).await),
        Some(XaCode::UnknownBranch)
    );
    let outside = session
        .send(&input, &Message::from_text("m"), &SendOptions::default())
        .await;
    session.start(&empty).await.unwrap();
    let codes = [
        code(outside),
        code(session.start(&failed).await),
        code(session.end(&failed).await),
        code(session.prepare(&empty).await),
        code(corriere_core::Session::commit(&session).await),
    ];
    assert_eq!(codes, [Some(XaCode::Protocol); 5]);
    session.end(&empty).await.unwrap();
    // ActiveMQ refuses to prepare a branch after this error.
    if peer.is_corriere() {
        assert_eq!(code(session.commit(&empty).await), Some(XaCode::Protocol));
    }
    assert_eq!(session.prepare(&empty).await, Ok(Vote::ReadOnly));

    peer.send_numbered(&input, 1).await;
    let consumer = session.create_consumer(&input).await.unwrap();
    session.start(&failed).await.unwrap();
    next(&consumer)
        .await
        .release(redeliver(None))
        .await
        .unwrap();
    assert_eq!(code(session.end(&failed).await), Some(XaCode::RolledBack));
    assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", 2)]);
}

async fn prepared_branch_accepts_only_a_two_phase_commit_or_a_rollback(peer: &Peer) {
    let (session, output, xid) = (open(peer).await, peer.queue("out"), xid(peer, 1));
    session.start(&xid).await.unwrap();
    send_text(&session, &output, "prepared").await;
    session.end(&xid).await.unwrap();
    session.prepare(&xid).await.unwrap();

    // ActiveMQ does not leave the branch unchanged after an invalid call.
    if peer.is_corriere() {
        assert_eq!(
            code(session.commit_one_phase(&xid).await),
            Some(XaCode::Protocol)
        );
        assert_eq!(code(session.prepare(&xid).await), Some(XaCode::Protocol));
        assert_eq!(code(session.start(&xid).await), Some(XaCode::DuplicateId));
        assert_eq!(
            code(session.forget(&xid).await),
            Some(XaCode::UnknownBranch)
        );
        peer.drain(&output, 0).await;
    }

    session.commit(&xid).await.unwrap();
    assert_eq!(peer.drain(&output, 1).await, [first("prepared")]);
    assert_eq!(
        code(session.commit_one_phase(&xid).await),
        Some(XaCode::UnknownBranch)
    );
}
