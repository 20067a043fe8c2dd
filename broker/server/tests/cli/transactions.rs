//! Tests of `corriere transactions`, with which an operator resolves in-doubt XA transactions.

use corriere_core::xa::XaCode;
use corriere_core::{ConnectionFactory, Destination, Message, SendOptions, XaSession, Xid};

use crate::support::Server;

async fn open(server: &Server) -> XaSession {
    let factory = ConnectionFactory::from_url(&server.url).unwrap();
    factory
        .create_connection()
        .await
        .unwrap()
        .create_xa_session()
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn manually_resolved_xa_transaction_is_reported_as_a_heuristic_outcome() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(directory.path(), "");
    let [committed, discarded] = ["a", "b"].map(|name| Xid {
        format: 1,
        global: name.into(),
        branch: "x".into(),
    });
    let (session, orders) = (open(&server).await, Destination::queue("orders").unwrap());
    for xid in [&committed, &discarded] {
        session.start(xid).await.unwrap();
        session
            .send(
                &orders,
                &Message::from_text(xid.to_string()),
                &SendOptions::default(),
            )
            .await
            .unwrap();
        session.end(xid).await.unwrap();
        session.prepare(xid).await.unwrap();
    }
    drop(server);

    let server = Server::start(directory.path(), "");
    assert!(server.run("transactions", 0).contains("XID:1:61:78"));
    assert!(
        server
            .run("transactions commit XID:1:00:00 --yes", 2)
            .contains("is not in doubt")
    );
    assert!(
        server
            .run(&format!("transactions forget {committed} --yes"), 2)
            .contains("has not been completed")
    );
    server.run(&format!("transactions commit {committed} --yes"), 0);
    server.run(&format!("transactions rollback {discarded} --yes"), 0);
    assert!(
        server
            .run(&format!("transactions commit {discarded} --yes"), 2)
            .contains("is not prepared")
    );
    assert_eq!(server.json("transactions")[0]["state"], "heuristic_commit");

    let session = open(&server).await;
    assert_eq!(
        session.rollback(&committed).await.unwrap_err().xa_code(),
        XaCode::HeuristicCommit
    );
    assert_eq!(
        session.commit(&discarded).await.unwrap_err().xa_code(),
        XaCode::HeuristicRollback
    );
    assert_eq!(session.recover().await.unwrap().len(), 2);
    session.commit(&committed).await.unwrap();
    session.forget(&discarded).await.unwrap();
    assert_eq!(session.recover().await.unwrap(), []);
    drop(server);

    let server = Server::start(directory.path(), "");
    assert_eq!(server.json("transactions"), serde_json::json!([]));
    let messages = server.run("browse orders", 0);
    assert!(
        messages.contains("XID:1:61") && !messages.contains("XID:1:62"),
        "{messages}"
    );
}
