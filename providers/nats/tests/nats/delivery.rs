//! Tests slow handlers, delays, size limits and outages.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use corriere::listener::Shutdown;
use corriere::observability::HealthStatus;
use corriere::prelude::{ListenerDef, ListenerError};
use corriere_core::provider::LagGauge;
use corriere_core::{Clock, Message, Schedule, SendOptions};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;

use crate::server::Nats;
use crate::support::{
    assert_fails, connect, consume, destination, native, next, next_text, or_timeout, send, start,
    wait_for_health, wait_until,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn held_message_is_extended_until_it_is_acknowledged() {
    let nats = Nats::start(1, "");
    let session = connect(&format!("{}?nats.ackWait=1000", nats.url()))
        .await
        .unwrap();
    let client = native(&nats).await.client();
    let mut settlements = client.subscribe("$JS.ACK.>").await.unwrap();
    send(&session, "q", &Message::from_text("slow"))
        .await
        .unwrap();
    let consumer = consume(&session, "q").await.unwrap();
    let delivery = next(&consumer).await;
    for _ in 0..5 {
        assert_eq!(
            or_timeout(settlements.next()).await.unwrap().payload,
            "+WPI"
        );
    }

    delivery.acknowledge().await.unwrap();
    let stream = native(&nats)
        .await
        .get_stream("corriere-queue-q")
        .await
        .unwrap();
    wait_until(async || stream.get_info().await.unwrap().state.messages == 0).await;
}

/// Returns the URL of the proxy, which serves one connection.
async fn start_proxy_that_loses_first_ack(nats: &Nats) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("nats://{}", listener.local_addr().unwrap());
    let server = TcpStream::connect(nats.url().trim_start_matches("nats://"))
        .await
        .unwrap();
    tokio::spawn(async move {
        let (from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut from_server, mut to_server) = server.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });

        let mut lines = BufReader::new(from_client).lines();
        let mut has_lost_ack = false;
        while let Ok(Some(mut line)) = lines.next_line().await {
            if line == "+ACK" && !has_lost_ack {
                // "Work in progress" has the same length, and leaves the message unacknowledged.
                line = "+WPI".to_owned();
                has_lost_ack = true;
            }
            line.push_str("\r\n");
            to_server.write_all(line.as_bytes()).await.unwrap();
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn lost_ack_causes_one_repeat() {
    let nats = Nats::start(1, "");
    let proxy = start_proxy_that_loses_first_ack(&nats).await;
    let session = connect(&format!("{proxy}?nats.ackWait=1000"))
        .await
        .unwrap();
    send(&session, "q", &Message::from_text("first"))
        .await
        .unwrap();
    let consumer = consume(&session, "q").await.unwrap();
    next(&consumer).await.acknowledge().await.unwrap();

    let stream = native(&nats)
        .await
        .get_stream("corriere-queue-q")
        .await
        .unwrap();
    let send_when_empty = async {
        wait_until(async || stream.get_info().await.unwrap().state.messages == 0).await;
        send(&session, "q", &Message::from_text("second"))
            .await
            .unwrap();
    };
    let receive = async {
        let repeat = next(&consumer).await;
        assert_eq!(repeat.message().as_text().unwrap(), Some("first"));
        repeat.acknowledge().await.unwrap();
        assert_eq!(next_text(&consumer).await, "second");
    };
    tokio::join!(send_when_empty, receive);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn consumer_and_delayed_topic_message_survive_a_server_restart() {
    let mut nats = Nats::start(1, "");
    // On a slow machine, the restart takes longer than the provider reconnects by itself.
    let session = connect(&format!("failover:({})", nats.url()))
        .await
        .unwrap();
    let consumer = session
        .create_shared_durable_consumer(&destination("topic://t"), "s")
        .await
        .unwrap();
    let mut message = Message::from_text("delayed");
    Schedule::after(Duration::from_secs(1)).apply_to(&mut message);
    send(&session, "topic://t", &message).await.unwrap();
    nats.kill(0);
    nats.restart(0);
    assert_eq!(next_text(&consumer).await, "delayed");

    Schedule::every(Duration::from_secs(1)).apply_to(&mut message);
    assert_fails(send(&session, "q", &message).await, "cannot repeat");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn lasting_outage_ends_the_connection() {
    let mut nats = Nats::start(1, "");
    let consumer = consume(&connect(&nats.url()).await.unwrap(), "q")
        .await
        .unwrap();
    nats.kill(0);
    wait_until(async || consumer.receive().await.is_err()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn sends_keep_their_order_if_the_first_has_to_be_repeated() {
    // The sender cannot look up the stream, so it takes a missing one for one without a leader.
    let users = "{ user: admin, password: p }, { user: sender, password: p, permissions: { publish: [q] } }";
    let nats = Nats::start(
        1,
        &format!("authorization {{ users: [{users}] }}\nno_auth_user: admin"),
    );
    let sender = connect(&format!(
        "{}?jms.userName=sender&jms.password=p",
        nats.url()
    ))
    .await
    .unwrap();
    let texts = ["a", "b", "c", "d", "e"];
    let messages = texts.map(Message::from_text);
    let sends = try_join_all(messages.iter().map(|message| send(&sender, "q", message)));
    let create_late = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        consume(&connect(&nats.url()).await.unwrap(), "q")
            .await
            .unwrap()
    };
    let (sent, consumer) = tokio::join!(sends, create_late);
    sent.unwrap();
    for text in texts {
        assert_eq!(next_text(&consumer).await, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn oversized_message_is_rejected_but_one_at_the_limit_can_be_dead_lettered() {
    let nats = Nats::start(1, "max_payload: 4096");
    let session = connect(&format!(
        "{}?jms.redeliveryPolicy.maximumRedeliveries=0",
        nats.url()
    ))
    .await
    .unwrap();
    assert_fails(
        send(&session, "q", &Message::from_bytes(vec![0; 4096])).await,
        "`max_payload` is 4096",
    );

    let consumer = consume(&session, "q").await.unwrap();
    native(&nats)
        .await
        .publish("q", vec![0; 4096].into())
        .await
        .unwrap()
        .await
        .unwrap();
    let _failed = next(&consumer).await;
    session.recover().await.unwrap();
    let letters = consume(&session, "DLQ.q").await.unwrap();
    assert_eq!(
        next(&letters).await.message().as_bytes().unwrap().len(),
        4096
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn subscription_in_use_by_another_connection_is_neither_replaced_nor_deleted() {
    let nats = Nats::start(1, "");
    let owner = connect(&nats.url()).await.unwrap();
    let other = connect(&nats.url()).await.unwrap();
    let old = destination("topic://a.>");
    let new = destination("topic://a");
    let consumer = owner
        .create_shared_durable_consumer(&old, "s")
        .await
        .unwrap();
    assert_fails(
        other.create_shared_durable_consumer(&new, "s").await,
        "is in use",
    );
    assert_fails(other.unsubscribe_shared("s").await, "is in use");

    consumer.close().await.unwrap();
    wait_until(async || {
        other
            .create_shared_durable_consumer(&new, "s")
            .await
            .is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn lag_is_the_number_of_undelivered_messages() {
    let nats = Nats::start(1, "");
    let session = connect(&nats.url()).await.unwrap();
    let queue = destination("lagging");
    for _ in 0..3 {
        send(&session, queue.name(), &Message::from_text("m"))
            .await
            .unwrap();
    }
    let _consumer = session
        .create_consumer_with_prefetch(&queue, 0)
        .await
        .unwrap();
    wait_until(async || LagGauge::all().contains(&(queue.clone(), "".into(), 3))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn messages_of_a_crashed_process_come_first() {
    let nats = Nats::start(1, "");
    let session = connect(&nats.url()).await.unwrap();
    for text in ["a", "b", "c"] {
        send(&session, "q", &Message::from_text(text))
            .await
            .unwrap();
    }
    let name = "corriere-queue-q";
    let stream = native(&nats).await.get_stream(name).await.unwrap();
    let config = pull::Config {
        durable_name: Some(name.to_owned()),
        ack_wait: Duration::from_hours(1),
        ..pull::Config::default()
    };
    let crashed = or_timeout(stream.create_consumer(config)).await.unwrap();
    let abandoned = crashed.batch().max_messages(2).messages().await.unwrap();
    assert_eq!(or_timeout(abandoned.count()).await, 2);

    let consumer = consume(&session, "q").await.unwrap();
    for text in ["a", "b", "c"] {
        assert_eq!(next_text(&consumer).await, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn often_requeued_message_is_dead_lettered_only_if_a_process_crashes_while_running_it() {
    let nats = Nats::start(1, "");
    let url = format!("{}?jms.redeliveryPolicy.maximumRedeliveries=0", nats.url());
    let session = connect(&url).await.unwrap();
    for text in ["healthy", "crasher", "prefetched"] {
        send(&session, "q", &Message::from_text(text))
            .await
            .unwrap();
    }
    let name = "corriere-queue-q";
    let stream = native(&nats).await.get_stream(name).await.unwrap();
    let config = pull::Config {
        durable_name: Some(name.to_owned()),
        ..pull::Config::default()
    };
    let restarting = or_timeout(stream.create_consumer(config)).await.unwrap();
    let client = native(&nats).await.client();
    for _ in 0..30 {
        let batch = restarting.batch().max_messages(3).messages().await.unwrap();
        for message in or_timeout(batch.collect::<Vec<_>>()).await {
            client
                .request(message.unwrap().reply.clone().unwrap(), "-NAK".into())
                .await
                .unwrap();
        }
    }

    let process = Runtime::new().unwrap();
    let running = process.spawn(async move {
        let consumer = consume(&connect(&url).await.unwrap(), "q").await.unwrap();
        let healthy = next(&consumer).await;
        healthy.attempt_recorded().await;
        healthy.acknowledge().await.unwrap();
        let crasher = next(&consumer).await;
        crasher.attempt_recorded().await;
        (consumer, crasher)
    });
    let _unsettled = running.await.unwrap();
    spawn_blocking(move || drop(process)).await.unwrap();

    let consumer = consume(&session, "q").await.unwrap();
    let letters = consume(&session, "DLQ.q").await.unwrap();
    assert_eq!(next_text(&letters).await, "crasher");
    assert_eq!(next_text(&consumer).await, "prefetched");
    session.connection().close().await.unwrap();
    let metadata = stream.consumer_info(name).await.unwrap().config.metadata;
    assert!(
        !metadata
            .keys()
            .any(|key| key.starts_with("corriere.crashes")),
        "{metadata:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn expired_message_is_dead_lettered() {
    let nats = Nats::start(1, "");
    let session = connect(&nats.url()).await.unwrap();
    let clock = Clock::system();
    let time_to_live = Duration::from_millis(1);
    let options = SendOptions::default().with_time_to_live(time_to_live);
    session
        .send(&destination("q"), &Message::from_text("stale"), &options)
        .await
        .unwrap();
    clock
        .sleep_until(clock.now().saturating_add(time_to_live))
        .await;
    send(&session, "q", &Message::from_text("fresh"))
        .await
        .unwrap();

    let consumer = consume(&session, "q").await.unwrap();
    assert_eq!(next_text(&consumer).await, "fresh");
    assert_eq!(
        next_text(&consume(&session, "DLQ.q").await.unwrap()).await,
        "stale"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn more_retries_than_a_process_can_hold_do_not_stop_the_healthy_messages() {
    static HEALTHY: AtomicUsize = AtomicUsize::new(0);
    async fn call(is_healthy: bool) -> Result<(), ListenerError> {
        if !is_healthy {
            return Err(ListenerError::redeliver("the endpoint is down"));
        }
        HEALTHY.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    let nats = Nats::start(1, "");
    let listener = ListenerDef::new("hooks", call)
        .queue("hooks.*")
        .set("concurrency", "4-4");
    let app = start(
        &nats.url(),
        [listener.set("redelivery.initial_delay", "1h")],
    )
    .await;
    let jetstream = native(&nats).await;
    wait_until(async || jetstream.stream_by_subject("hooks.up").await.is_ok()).await;
    for (subject, payload, count) in [("hooks.down", "false", 1_200), ("hooks.up", "true", 100)] {
        for _ in 0..count {
            jetstream
                .client()
                .publish(subject, payload.into())
                .await
                .unwrap();
        }
    }
    wait_until(async || HEALTHY.load(Ordering::SeqCst) == 100).await;

    // An operator's limit does stop them, and health says so.
    let name = "corriere-queue-hooks~=2A";
    let stream = jetstream.get_stream(name).await.unwrap();
    let mut config = stream.consumer_info(name).await.unwrap().config;
    config.max_ack_pending = 1_000;
    or_timeout(stream.create_consumer(config)).await.unwrap();
    jetstream
        .publish("hooks.up", "true".into())
        .await
        .unwrap()
        .await
        .unwrap();
    let health = wait_for_health(&app, "hooks", HealthStatus::Degraded).await;
    assert!(health.contains("`max_ack_pending` of 1000"), "{health}");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn single_worker_keeps_its_order_if_it_restarts_during_a_retry() {
    static CALLS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    async fn post(number: u32) -> Result<(), ListenerError> {
        let mut calls = CALLS.lock().unwrap();
        calls.push(number);
        if calls.len() == 1 {
            Err(ListenerError::redeliver("down"))
        } else {
            Ok(())
        }
    }

    let nats = Nats::start(1, "");
    let listener = ListenerDef::new("postings", post)
        .queue("postings")
        .set("redelivery.initial_delay", "3s");
    let app = start(&nats.url(), [listener.clone()]).await;
    for number in 1..=3 {
        app.template()
            .unwrap()
            .to("postings")
            .convert_and_send(&number)
            .await
            .unwrap();
    }
    wait_until(async || !CALLS.lock().unwrap().is_empty()).await;
    app.stop().await;
    let _app = start(&nats.url(), [listener]).await;
    wait_until(async || CALLS.lock().unwrap().len() >= 4).await;
    assert_eq!(*CALLS.lock().unwrap(), [1, 1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn start_waits_for_a_process_that_reclaims_until_that_process_freezes() {
    let nats = Nats::start(1, "");
    let holder = connect(&nats.url()).await.unwrap();
    send(&holder, "q", &Message::from_text("a")).await.unwrap();
    let consumer = consume(&holder, "q").await.unwrap();
    let _unacknowledged = next(&consumer).await;
    let reclaimer = native(&nats).await.client();
    let subject = "_INBOX.corriere-queue-q.corriere-queue-q/reclaiming";
    let mut questions = reclaimer.subscribe(subject).await.unwrap();
    reclaimer.flush().await.unwrap();

    let session = connect(&nats.url()).await.unwrap();
    let opening = tokio::spawn(async move { consume(&session, "q").await.map(drop) });
    for _ in 0..3 {
        let reply_to = or_timeout(questions.next()).await.unwrap().reply.unwrap();
        assert!(!opening.is_finished());
        reclaimer.publish(reply_to, "".into()).await.unwrap();
    }
    or_timeout(opening).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn start_beside_unacknowledged_messages_needs_only_inboxes_of_three_tokens() {
    let user = "{ user: shop, password: p, permissions: { subscribe: '_INBOX.*.*' } }";
    let nats = Nats::start(
        1,
        &format!("no_auth_user: shop\nauthorization {{ users: [{user}] }}"),
    );
    let holder = connect(&nats.url()).await.unwrap();
    send(&holder, "q", &Message::from_text("a")).await.unwrap();
    let consumer = consume(&holder, "q").await.unwrap();
    let _unacknowledged = next(&consumer).await;
    holder.connection().close().await.unwrap();

    let session = connect(&nats.url()).await.unwrap();
    let consumer = consume(&session, "q").await.unwrap();
    assert_eq!(next_text(&consumer).await, "a");
}

/// A second question could cross the end of another process's reclaim, and would then wait for 5 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn start_asks_only_once_if_nobody_reclaims() {
    // A subscriber would change the answer, so only the server's trace can count the questions.
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("nats.log");
    let nats = Nats::start(1, &format!("trace: true\nlog_file: \"{}\"", log.display()));
    let holder = connect(&nats.url()).await.unwrap();
    send(&holder, "q", &Message::from_text("a")).await.unwrap();
    let consumer = consume(&holder, "q").await.unwrap();
    let _unacknowledged = next(&consumer).await;

    let session = connect(&nats.url()).await.unwrap();
    let _second = consume(&session, "q").await.unwrap();

    let trace = std::fs::read_to_string(log).unwrap();
    let question = "PUB _INBOX.corriere-queue-q.corriere-queue-q/reclaiming ";
    assert_eq!(trace.matches(question).count(), 1);
}

/// A worker that becomes slow has prefetched too much. NATS would put what the worker returns
/// behind the messages that the stop has returned.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn single_worker_keeps_its_order_if_it_slows_down_among_returned_messages() {
    const COUNT: u32 = 1_500;
    static CALLS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    async fn post(number: u32) {
        CALLS.lock().unwrap().push(number);
        if number % 300 > 295 {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    let nats = Nats::start(1, "");
    let session = connect(&nats.url()).await.unwrap();
    for number in 0..COUNT {
        let message = Message::from_text(number.to_string());
        send(&session, "q", &message).await.unwrap();
    }
    let stuck = async |shutdown: Shutdown| {
        shutdown.requested().await;
        shutdown.check()
    };
    let stuck = ListenerDef::new("stuck", stuck).queue("q");
    let app = start(&nats.url(), [stuck.set("prefetch", "1500")]).await;
    let name = "corriere-queue-q";
    let stream = native(&nats).await.get_stream(name).await.unwrap();
    wait_until(async || {
        let info = stream.consumer_info(name).await;
        info.is_ok_and(|info| info.num_pending == 0)
    })
    .await;
    app.stop().await;

    let _app = start(&nats.url(), [ListenerDef::new("post", post).queue("q")]).await;
    wait_until(async || CALLS.lock().unwrap().len() >= COUNT as usize).await;
    let calls = CALLS.lock().unwrap();
    let inversion = calls.windows(2).find(|pair| pair[0] >= pair[1]);
    assert_eq!(inversion, None);
}

/// The first stop returns more messages than the next process prefetches. NATS puts what the second
/// stop returns behind the rest.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn single_worker_keeps_its_order_across_two_stops_in_a_row() {
    static CALLS: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    /// The first two calls last until a stop.
    async fn post(number: u32, shutdown: Shutdown) -> Result<(), ListenerError> {
        CALLS.lock().unwrap().push(number);
        if CALLS.lock().unwrap().len() <= 2 {
            shutdown.requested().await;
            shutdown.check()?;
        }
        Ok(())
    }

    let nats = Nats::start(1, "");
    let url = nats.url();
    let session = connect(&url).await.unwrap();
    for number in 1..=6 {
        send(
            &session,
            "postings",
            &Message::from_text(number.to_string()),
        )
        .await
        .unwrap();
    }
    let listener = ListenerDef::new("postings", post).queue("postings");
    for (calls, prefetch) in [(1, "10"), (2, "2")] {
        let app = start(&url, [listener.clone().set("prefetch", prefetch)]).await;
        wait_until(async || CALLS.lock().unwrap().len() == calls).await;
        app.stop().await;
    }

    let _app = start(&url, [listener]).await;
    wait_until(async || CALLS.lock().unwrap().len() >= 8).await;
    assert_eq!(*CALLS.lock().unwrap(), [1, 1, 1, 2, 3, 4, 5, 6]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn graceful_stops_cost_neither_a_running_nor_a_prefetched_message_an_attempt() {
    const STOPS: usize = 8;
    static STARTS: AtomicUsize = AtomicUsize::new(0);
    static FAILURES: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    async fn export(number: u32, shutdown: Shutdown) -> Result<(), ListenerError> {
        if STARTS.fetch_add(1, Ordering::Relaxed) < STOPS {
            shutdown.requested().await;
            shutdown.check()?;
        }
        FAILURES.lock().unwrap().push(number);
        Err(ListenerError::redeliver("down"))
    }

    let nats = Nats::start(1, "");
    let url = format!("{}?jms.redeliveryPolicy.maximumRedeliveries=2", nats.url());
    let session = connect(&url).await.unwrap();
    for number in ["1", "2"] {
        send(&session, "exports", &Message::from_text(number))
            .await
            .unwrap();
    }
    let listener = ListenerDef::new("exports", export)
        .queue("exports")
        .set("redelivery.delay", "10ms");
    for stop in 1..=STOPS {
        let app = start(&url, [listener.clone()]).await;
        wait_until(async || STARTS.load(Ordering::Relaxed) == stop).await;
        app.stop().await;
    }
    let _app = start(&url, [listener]).await;
    let letters = consume(&session, "DLQ.exports").await.unwrap();
    assert_eq!(
        [next_text(&letters).await, next_text(&letters).await],
        ["1", "2"]
    );
    assert_eq!(*FAILURES.lock().unwrap(), [1, 1, 1, 2, 2, 2]);
}

/// A single worker retries in its process, so NATS counts one delivery for several attempts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn graceful_stops_keep_the_attempts_that_were_made_in_the_process() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    /// The third and the sixth call last until a stop, and the others fail.
    async fn export(shutdown: Shutdown) -> Result<(), ListenerError> {
        if matches!(CALLS.fetch_add(1, Ordering::Relaxed) + 1, 3 | 6) {
            shutdown.requested().await;
            shutdown.check()?;
        }
        Err(ListenerError::redeliver("down"))
    }

    let nats = Nats::start(1, "");
    let url = nats.url();
    let session = connect(&url).await.unwrap();
    send(&session, "exports", &Message::from_text("1"))
        .await
        .unwrap();
    let listener = ListenerDef::new("exports", export)
        .queue("exports")
        .set("redelivery.delay", "10ms");
    for calls in [3, 6] {
        let app = start(&url, [listener.clone()]).await;
        wait_until(async || CALLS.load(Ordering::Relaxed) == calls).await;
        app.stop().await;
    }

    let _app = start(&url, [listener]).await;
    let letters = consume(&session, "DLQ.exports").await.unwrap();
    assert_eq!(next_text(&letters).await, "1");
    // These are the policy's seven attempts and the two interrupted calls.
    assert_eq!(CALLS.load(Ordering::Relaxed), 9);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn handler_is_told_that_its_message_has_moved_on_while_its_process_stood_still() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let nats = Nats::start(1, "");
    let url = format!("{}?nats.ackWait=1000", nats.url());
    let session = connect(&url).await.unwrap();
    send(&session, "q", &Message::from_text("1")).await.unwrap();
    let (frozen, has_frozen) = tokio::sync::oneshot::channel();
    let (thaw, thawed) = std::sync::mpsc::channel();
    let process = move || async move {
        let handler = async |shutdown: Shutdown| {
            CALLS.fetch_add(1, Ordering::Relaxed);
            shutdown.requested().await;
        };
        let app = start(&url, [ListenerDef::new("slow", handler).queue("q")]).await;
        wait_until(async || CALLS.load(Ordering::Relaxed) > 0).await;
        frozen.send(()).unwrap();
        thawed.recv().unwrap();
        // The process may have begun to count later than the server.
        std::thread::sleep(Duration::from_secs(1));
        wait_until(async || {
            app.listener_registry()
                .get("slow")
                .unwrap()
                .status()
                .handled
                > 0
        })
        .await;
        app.stop().await;
    };
    let process = spawn_blocking(|| {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(process());
    });
    has_frozen.await.unwrap();
    let consumer = consume(&session, "q").await.unwrap();
    next(&consumer).await.acknowledge().await.unwrap();
    thaw.send(()).unwrap();
    process.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn stream_that_does_not_confirm_does_not_delay_the_sends_to_another() {
    let nats = Nats::start(1, "");
    let mute = async_nats::jetstream::stream::Config {
        name: "mute".to_owned(),
        no_ack: true,
        ..Default::default()
    };
    native(&nats).await.create_stream(mute).await.unwrap();
    let app = start(&nats.url(), []).await;
    let template = app.template().unwrap();
    template.convert_and_send_to("free", &0).await.unwrap();

    let mut stream = native(&nats).await.get_stream("mute").await.unwrap();
    let later_send = async {
        wait_until(async || stream.info().await.unwrap().state.messages > 0).await;
        template.convert_and_send_to("free", &1).await
    };
    tokio::select! {
        biased;
        result = template.convert_and_send_to("mute", &1) => panic!("the unconfirmed send ended first: {result:?}"),
        result = later_send => assert!(result.is_ok(), "{result:?}"),
    }
}
