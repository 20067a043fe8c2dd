//! Tests that a send in a transaction keeps the sender's deduplication key, as a plain send does.

use corriere::prelude::*;
use corriere::sql::{Dialect, SendStatement};
use corriere_core::identity::MESSAGE_KEY;
use corriere_database::internal::DialectInternals;
use corriere_tests::databases::Database;
use sqlx::AnyPool;

use super::brokers::with_database_url;

#[derive(Serialize, Deserialize)]
struct Signer {}

#[corriere::saga(header = "signer")]
impl Signer {
    #[start(queue = "to.saga")]
    async fn started(id: i64, saga: &mut Saga<Self>) -> Self {
        saga.to("keyed").property(MESSAGE_KEY, "saga").send(&id);
        Self {}
    }
}

async fn sign(id: i64, _: Inbox, template: Bean<JmsTemplate>) -> anyhow::Result<()> {
    template
        .to("keyed")
        .property(MESSAGE_KEY, "inbox")
        .convert_and_send(&id)
        .await?;
    Ok(())
}

async fn check_keys(url: &str) {
    let listeners = [
        Signer::DEFS,
        ListenerDef::new("sign", sign).queue("to.inbox"),
    ];
    let app = with_database_url(url)
        .listeners(listeners)
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    let pool: AnyPool = app.bean("database").unwrap();
    let keyed = |key: &'static str| template.to("keyed").property(MESSAGE_KEY, key);
    let receive = async || template.from("keyed").receive().await.unwrap().unwrap();
    let key_of = |message: &Message| message.property::<String>(MESSAGE_KEY).unwrap().unwrap();

    let mut transaction = pool.begin_write().await.unwrap();
    keyed("single")
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    keyed("delayed")
        .delay(secs(1) / 100)
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    let late = keyed("late")
        .delay(secs(3600))
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    let mut statement = SendStatement::new(&template, Dialect::from_url(url).unwrap());
    statement.add(keyed("batch"), &1).unwrap();
    statement.add(keyed("batch"), &1).unwrap();
    statement.execute(&mut transaction).await.unwrap();
    transaction.commit().await.unwrap();
    template.convert_and_send_to("to.inbox", &1).await.unwrap();
    template
        .to("to.saga")
        .property("signer", "a")
        .convert_and_send(&1)
        .await
        .unwrap();

    let mut messages = Vec::new();
    for _ in 0..6 {
        messages.push(receive().await);
    }
    let mut keys = Vec::from_iter(messages.iter().map(key_of));
    keys.sort();
    assert_eq!(
        keys,
        ["batch", "batch", "delayed", "inbox", "saga", "single"]
    );
    assert!(template.cancel_scheduled("keyed", late).await.unwrap());

    // A forward is a new message, and an empty key is no key.
    let mut connection = pool.acquire().await.unwrap();
    let id = template
        .to("keyed")
        .send_in(&mut connection, &messages[0])
        .await
        .unwrap();
    assert_eq!(key_of(&receive().await), id.to_string());
    let id = keyed("")
        .convert_and_send_in(&mut connection, &1)
        .await
        .unwrap();
    assert_eq!(key_of(&receive().await), id.to_string());
    drop(connection);
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outbox_keeps_the_key_of_the_sender() {
    let directory = tempfile::tempdir().unwrap();
    check_keys(&format!("sqlite:{}/shop.db", directory.path().display())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn queues_in_postgres_keep_the_key_of_the_sender() {
    check_keys(&Database::shared_postgres().create_unique()).await;
}
