//! Retries that wait in a worker's memory, as an operator sees and changes them from a web process.

use std::time::Duration;

use corriere::service::{Progress, QueuedMessage, Selection, ServiceError, State};
use corriere_tests::client_helpers::{or_timeout, wait_until, with_timeout};

use super::support::{Handler, Setup, outage, sorted, tally, wait_for_count};

/// Waits until `number` is the only retry, and has failed so often.
async fn wait_for_retry(retries: &Selection, number: u64, attempts: u32) -> QueuedMessage {
    let wait = async {
        loop {
            if let [only] = retries.list().await.unwrap().messages.as_slice()
                && only.message.text() == Some(&number.to_string())
                && only.attempts == Some(attempts)
            {
                return only.clone();
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    with_timeout(
        &format!("{number} has failed {attempts} times"),
        Box::pin(wait),
    )
    .await
}

/// Repeats `action` until it finds a message, and returns its tally.
///
/// The web process asks only the workers that have reported retries. A report from the moment
/// between two retries can arrive after the listing that has shown the second.
async fn first_effect<F>(action: impl Fn() -> F) -> [u64; 2]
where
    F: IntoFuture<Output = Result<Progress, ServiceError>>,
{
    let wait = async {
        loop {
            match tally(action().await.unwrap()) {
                [0, 0] => tokio::time::sleep(Duration::from_millis(200)).await,
                tally => return tally,
            }
        }
    };
    with_timeout("the action finds the retry", Box::pin(wait)).await
}

/// With one worker, a retry holds back its listener or its group. Either way it is not stored.
pub(super) async fn stuck_message_is_run_dead_lettered_and_deleted(setup: Setup) {
    let setup = setup.with_sqlite();
    let handler = Handler::failing(|number| if number < 6 { outage(number) } else { None });
    let listener = || {
        let listener = handler
            .listener("orders")
            .queue(&setup.name)
            .set("redelivery.maximum_redeliveries", "5");
        [listener
            .set("redelivery.initial_delay", "1m")
            .set("redelivery.delay", "1m")
            .set("dead_letter_queue", "{destination}.failed")]
    };
    let worker = setup.start(listener()).await;
    let web = setup.start_web_role(listener()).await;
    let retries = web
        .service()
        .listener("orders")
        .unwrap()
        .messages(State::Retrying);
    setup.send(&web, &setup.name, [0, 3, 6]).await;

    let stuck = wait_for_retry(&retries, 0, 1).await;
    assert!(
        stuck.instance.is_some() && stuck.last_error.as_ref().unwrap().contains("timed out"),
        "{stuck:?}"
    );
    assert_eq!(tally(retries.clone().run_now().await.unwrap()), [1, 0]);
    wait_for_retry(&retries, 0, 2).await;
    let by_id = || retries.clone().ids([&stuck.id]).dead_letter();
    assert_eq!(first_effect(by_id).await, [1, 0]);
    wait_for_count(&web.service(), "orders", 1).await;

    wait_for_retry(&retries, 3, 1).await;
    let by_text = || retries.clone().search("3").delete();
    assert_eq!(first_effect(by_text).await, [1, 0]);
    wait_until("the message behind them is handled", || {
        handler.handled() == [6]
    })
    .await;
    assert_eq!(
        worker
            .listener_registry()
            .get("orders")
            .unwrap()
            .status()
            .hold,
        None
    );

    // The broker has learnt that both are settled.
    or_timeout(worker.stop()).await;
    handler.repair();
    let worker = setup.start(listener()).await;
    setup.send(&web, &setup.name, [9]).await;
    wait_until("a new message is handled", || {
        handler.handled().contains(&9)
    })
    .await;
    assert_eq!(sorted(handler.handled()), [6, 9]);
    or_timeout(worker.stop()).await;
    or_timeout(web.stop()).await;
}
