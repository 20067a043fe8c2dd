//! Runs stored schedules, a fan-out, unique sends and group rates with the orders of a shop, on
//! each database and broker.

mod crashes;
mod hidden_messages;
mod shop;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use corriere::prelude::*;
use corriere::service::{ServiceError, State, TrackedState};
use corriere::sql::sqlx::AnyPool;
use corriere::sql::{FanOut, Recurrence};
use corriere_container::internal::ServiceTrackingInternals;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use futures_util::future::join_all;
use tokio::sync::Semaphore;

use self::shop::{DAYS, Deployment, Instance, START, add_effect, fails_for_good, orders};
use crate::peer::{Peer, shared_postgres};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
/// A killed consumer's messages can take a minute to return.
const PATIENCE: Duration = Duration::from_secs(180);

async fn wait_for(what: &str, condition: impl AsyncFn() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < PATIENCE, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the time of a customer's daily report in Rome, and its occurrences in UTC.
fn report_times(customer: i64) -> (String, [i64; DAYS as usize]) {
    let (hour, minute) = (1 + customer % 3, customer % 60);
    let in_utc = |day: i64, offset: i64| {
        START.as_millis() + (12 + 24 * day + hour - offset) * HOUR + minute * MINUTE
    };
    // On the second day, the clocks jump from 2:00 to 3:00.
    let second = match hour {
        1 => in_utc(1, 1),
        2 => in_utc(1, 1) - minute * MINUTE,
        _ => in_utc(1, 2),
    };
    (
        format!("{minute} {hour} * * *"),
        [in_utc(0, 1), second, in_utc(2, 2)],
    )
}

async fn each_occurrence_takes_effect_once(deployment: &Deployment) {
    let customers = BTreeSet::from_iter(orders().iter().map(|order| order.1));
    let web = deployment.start_idle().await;
    let (template, mut expected) = (web.app.template().unwrap(), Vec::new());
    let mut transaction = web.pool.begin_write().await.unwrap();
    for &customer in &customers {
        let (cron, times) = report_times(customer);
        let daily = Recurrence::cron(&cron)
            .unwrap()
            .zone("Europe/Rome")
            .unwrap();
        let send = template.to("shop.reports").recurring(customer, daily);
        send.convert_and_send_in(&mut transaction, &customer)
            .await
            .unwrap();
        expected.extend(times.map(|time| (customer, time)));
    }
    transaction.commit().await.unwrap();
    web.stop().await;

    deployment.crash_twice(expected.len()).await;
    let instances = deployment.start().await;
    or_timeout(join_all(
        instances.iter().map(Instance::live_through_the_days),
    ))
    .await;
    let reports = async || instances[0].effects("report").await;
    wait_for("all reports are sent", async || {
        reports().await.len() >= expected.len()
    })
    .await;
    assert_eq!(reports().await, expected);
    join_all(instances.into_iter().map(Instance::stop)).await;
}

async fn fan_out_gets_one_summary_with_the_right_counts(deployment: &Deployment) {
    let orders = Vec::from_iter(orders().iter().map(|order| order.0));
    let web = deployment.start_idle().await;
    let (template, service) = (web.app.template().unwrap(), web.app.service());
    let mut import = FanOut::new(&template, "import", "shop.summaries", secs(30 * 86_400));
    let add = |order| import.add(template.to("shop.rows"), order).unwrap();
    let ids = Vec::from_iter(orders.iter().map(add));
    let mut transaction = web.pool.begin_write().await.unwrap();
    import.send_in(&mut transaction).await.unwrap();
    transaction.commit().await.unwrap();

    let waiting = service.listener("import").unwrap().messages(State::Waiting);
    let deleted = waiting.search(orders[1].to_string());
    wait_for("one message is gone", async || {
        let listed = deleted.list().await;
        if let Err(ServiceError::Refused(_)) = listed {
            // This broker cannot delete a message.
            return service.tracked(&ids[1]).cancel().await.unwrap();
        }
        let messages = listed.unwrap().messages;
        let is_order = |text| text == Some(&*orders[1].to_string());
        match messages.iter().find(|it| is_order(it.message.text())) {
            Some(found) => deleted.clone().ids([&found.id]).delete().await.is_ok(),
            None => false,
        }
    })
    .await;
    web.stop().await;

    deployment.crash_twice(orders.len()).await;
    let instances = deployment.start().await;
    // A kill during a last attempt is noticed a minute later, by the killed process's clock.
    or_timeout(join_all(instances.iter().map(Instance::overtake_children))).await;
    let summaries = async || instances[0].effects("summary").await;
    wait_for("the summary has arrived", async || {
        !summaries().await.is_empty()
    })
    .await;

    let others = orders.iter().copied().filter(|order| *order != orders[1]);
    let (failed, mut imported): (Vec<_>, Vec<_>) = others.partition(|it| fails_for_good(*it));
    imported.sort_unstable();
    let rows = instances[0].effects("row").await;
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.0)), imported);
    let counts = [imported.len() as i64, failed.len() as i64, 1, 0];
    assert_eq!(summaries().await, Vec::from_iter((0..).zip(counts)));
    join_all(instances.into_iter().map(Instance::stop)).await;
}

async fn concurrent_unique_sends_make_one_message_and_miss_no_change(deployment: &Deployment) {
    let change = async |instance: &Instance| {
        let mut transaction = instance.pool.begin_write().await.unwrap();
        add_effect(&mut transaction, "change", 0, 0).await.unwrap();
        let template = instance.app.template().unwrap();
        let send = template
            .to("shop.statistics")
            .unique_until_start("all", secs(3600));
        let sent = send
            .convert_and_send_in(&mut transaction, &0)
            .await
            .unwrap();
        transaction.commit().await.unwrap();
        sent
    };

    let web = deployment.start_idle().await;
    let sent = join_all((0..60).map(|_| change(&web))).await;
    assert_eq!(sent.iter().filter(|it| it.is_new).count(), 1);
    assert!(sent.iter().all(|it| it.id == sent[0].id));
    web.stop().await;

    let instances = deployment.start().await;
    let runs = async || instances[0].effects("statistics").await;
    wait_for("the message has run", async || runs().await == [(60, 0)]).await;
    let sent = join_all(instances.iter().cycle().take(60).map(change)).await;
    let expected = 1 + sent.iter().filter(|it| it.is_new).count();
    wait_for("each message has run", async || {
        runs().await.len() == expected
    })
    .await;
    assert_eq!(runs().await.last(), Some(&(120, 0)));
    join_all(instances.into_iter().map(Instance::stop)).await;
}

/// A template removes a message, as a broker's tool would. The other messages run, wait in a
/// prefetch, wait for a retry, or have come due in the queue of a stopped listener.
async fn only_a_removed_message_is_missing(deployment: &Deployment) {
    let gate = Arc::new(Semaphore::new(0));
    let inner_gate = Arc::clone(&gate);
    let listeners = [
        ListenerDef::new("slow", async move |_: i64| _ = inner_gate.acquire().await),
        ListenerDef::new("failing", async |_: i64| {
            Err::<(), _>(ListenerError::from("not yet"))
        })
        .set("concurrency", "2")
        .set("redelivery.initial_delay", "10m"),
        ListenerDef::new("stopped", async |_: i64| ()),
        ListenerDef::new("emptied", async |_: i64| ()),
    ];
    let names = ["slow", "failing", "stopped", "emptied"];
    let listeners = listeners.into_iter().zip(names);
    let listeners = listeners.map(|(it, name)| it.queue(name).set("auto_start", "false"));
    let instances = deployment.start_with(&Vec::from_iter(listeners)).await;
    let app = &instances[0];
    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();
    let track = async |queue: &str, delay: u64| {
        let mut transaction = pool.begin_write().await.unwrap();
        let send = template.to(queue).delay(secs(delay)).tracked();
        let id = send.convert_and_send_in(&mut transaction, &0).await;
        transaction.commit().await.unwrap();
        id.unwrap()
    };
    let state = async |id| {
        app.service()
            .tracked(id)
            .status()
            .await
            .unwrap()
            .unwrap()
            .state
    };

    let mut others = vec![track("stopped", 1).await, track("failing", 0).await];
    for _ in 0..6 {
        others.push(track("slow", 0).await);
    }
    for name in ["slow", "failing"] {
        app.listener_registry().start(name).await.unwrap();
    }
    let failed = async || state(&others[1]).await == TrackedState::Retrying;
    wait_for("an attempt has failed", failed).await;
    // The other rows are overdue before this one is.
    let removed = track("emptied", 5).await;
    let patient = template.with_receive_timeout(PATIENCE);
    let taken = patient.receive_and_convert_from::<i64>("emptied").await;
    assert_eq!(taken.unwrap(), Some(0));

    let is_missing = async || state(&removed).await == TrackedState::Missing;
    wait_for("the message is missing", is_missing).await;
    app.service().find_missing_messages().await.unwrap();
    for (index, id) in others.iter().enumerate() {
        assert_ne!(state(id).await, TrackedState::Missing, "message {index}");
    }
    gate.close();
    join_all(instances.into_iter().map(Application::stop)).await;
}

async fn run_scenarios(broker: Option<&str>, database: Option<&str>) {
    let deployment = Deployment::new(broker, database);
    Box::pin(each_occurrence_takes_effect_once(&deployment)).await;
    Box::pin(fan_out_gets_one_summary_with_the_right_counts(&deployment)).await;
    Box::pin(concurrent_unique_sends_make_one_message_and_miss_no_change(
        &deployment,
    ))
    .await;
    Box::pin(only_a_removed_message_is_missing(&deployment)).await;
}

fn postgres() -> String {
    shared_postgres().create_unique() + "?postgres.lease=3000"
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "kills processes; run `cargo xtask release-check slow`"]
async fn job_features_on_the_embedded_broker() {
    run_scenarios(None, None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn job_features_on_postgres() {
    run_scenarios(None, Some(&postgres())).await;
}

/// The tests that `cargo xtask release-check slow` runs.
mod elsewhere {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs MariaDB"]
    async fn on_a_corriere_server_with_mariadb() {
        let (peer, database) = (Peer::corriere().await, Database::mariadb());
        run_scenarios(Some(peer.url()), Some(&database.url())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Java and ActiveMQ"]
    async fn on_activemq() {
        run_scenarios(Some(Peer::activemq().url()), None).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs RabbitMQ"]
    async fn on_rabbitmq() {
        run_scenarios(Some(Peer::rabbitmq().url()), None).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs NATS"]
    async fn on_nats() {
        run_scenarios(Some(&Nats::start(1, "").url()), None).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Java and Kafka"]
    async fn on_kafka() {
        let url = Kafka::shared().url_for(corriere_core::ConnectionId::unique().as_str());
        run_scenarios(Some(&url), None).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL, and takes 20 s for each database"]
    async fn each_tenant_gets_its_rate_while_one_floods() {
        for database in [None, Some(postgres())] {
            rates_over_20_seconds(&Deployment::new(None, database.as_deref())).await;
        }
    }
}

async fn rates_over_20_seconds(deployment: &Deployment) {
    const WINDOW: Duration = Duration::from_secs(20);
    const TENANTS: [(&str, u32, u32); 3] =
        [("flood", 2, 5_000), ("medium", 10, 300), ("large", 25, 700)];
    let starts = Arc::new(Mutex::new(BTreeMap::<String, Vec<Instant>>::new()));
    let seen = Arc::clone(&starts);
    let deliver = ListenerDef::new("deliver", async move |tenant: String| {
        seen.lock()
            .unwrap()
            .entry(tenant)
            .or_default()
            .push(Instant::now());
    });
    let deliver = deliver
        .queue("webhooks")
        .set("group_rate_limit.messages", "2");
    let instances = deployment.start_with(&[deliver]).await;
    let template = instances[0].template().unwrap();
    let listener = instances[0].service().listener("deliver").unwrap();
    for (tenant, rate, messages) in TENANTS {
        listener
            .set_group_rate(tenant, rate, secs(1))
            .await
            .unwrap();
        let payloads = vec![tenant; messages as usize];
        template
            .to("webhooks")
            .group(tenant)
            .convert_and_send_batch(&payloads)
            .await
            .unwrap();
    }

    let start = Instant::now();
    let mut longest_wait = Duration::ZERO;
    for customer in 0..89 {
        let (tenant, sent_at) = (format!("customer {customer}"), Instant::now());
        template
            .to("webhooks")
            .group(&tenant)
            .convert_and_send(&tenant)
            .await
            .unwrap();
        wait_until("it has arrived", || {
            starts.lock().unwrap().contains_key(&tenant)
        })
        .await;
        longest_wait = longest_wait.max(starts.lock().unwrap()[&tenant][0] - sent_at);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    tokio::time::sleep_until((start + WINDOW).into()).await;

    println!("the other customers have waited for up to {longest_wait:?}");
    assert!(longest_wait < secs(1));
    for (tenant, rate, _) in TENANTS {
        let times = starts.lock().unwrap()[tenant].clone();
        let started = times
            .iter()
            .filter(|it| (start..start + WINDOW).contains(*it))
            .count();
        let share = started as f64 / (f64::from(rate) * WINDOW.as_secs_f64());
        println!("{tenant}: {share} of {rate} a second");
        assert!((0.9..=1.05).contains(&share));
    }
    join_all(instances.into_iter().map(Application::stop)).await;
}
