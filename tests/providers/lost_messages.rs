//! Tests what happens to a running handler when the broker takes its message back.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::listener::{Batch, Invocation, ListenerDef, ListenerError, Outcome, Shutdown};
use corriere::listener_container::ListenerContainer;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Delivery, Destination};
use corriere_templates::{JmsTemplate, JsonConverter};
use corriere_tests::fault_proxy::FaultProxy;
use tokio::sync::Semaphore;

use crate::peer::{Peer, or_timeout, wait_until};

/// What the calls of a handler have done. A message's body says how many of its calls wait for
/// `gate`.
struct Calls {
    events: Mutex<Vec<String>>,
    gate: Semaphore,
}

impl Calls {
    fn add(&self, event: &str) {
        self.events.lock().unwrap().push(event.to_owned());
    }

    fn count(&self, event: &str) -> usize {
        self.events
            .lock()
            .unwrap()
            .iter()
            .filter(|other| *other == event)
            .count()
    }

    async fn handle(self: Arc<Self>, slow_calls: usize, delivery: Delivery, shutdown: Shutdown) {
        if self.count("began") >= slow_calls {
            return self.add("quick");
        }
        if delivery.session().mode() == AcknowledgeMode::Individual {
            delivery.acknowledge_durably().await.unwrap();
        }
        self.add("began");
        let end = End(&self);
        tokio::select! {
            () = shutdown.requested() => self.add("told"),
            _ = self.gate.acquire() => {}
        }
        _ = self.gate.acquire().await;
        drop(end);
    }
}

struct End<'a>(&'a Calls);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.add(if self.0.gate.is_closed() {
            "finished"
        } else {
            "cancelled"
        });
    }
}

/// The property with the delivery count at which [`SlowMiddleware`] delays a message.
const DELAYED_COUNT: &str = "delayedCount";

/// Fails a message until its [`DELAYED_COUNT`], and then delays it until the broker takes it back.
struct SlowMiddleware(Arc<Calls>);

#[async_trait]
impl Middleware for SlowMiddleware {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let count = invocation.message().properties().get(DELAYED_COUNT);
        let count: Option<u32> = count.map(|count| count.to_string().parse().unwrap());
        if count.is_none() || self.0.count("delayed") > 0 {
            return next.run(invocation).await;
        }
        if Some(invocation.delivery().delivery_count()) < count {
            return Outcome::Failed(ListenerError::redeliver("not yet"));
        }

        self.0.add("delayed");
        invocation.shutdown().requested().await;
        let outcome = next.run(invocation).await;
        self.0.add("returned");
        outcome
    }
}

/// The workers of a listener, and the order that they keep.
#[derive(Clone, Copy, PartialEq)]
enum Workers {
    OneInOrder,
    OneWithoutOrder,
    Two,
}

/// A listener behind a proxy, and a sender that bypasses it.
struct Service {
    proxy: FaultProxy,
    container: ListenerContainer,
    template: JmsTemplate,
    calls: Arc<Calls>,
}

impl Service {
    /// `form` is a URL in which `{}` stands for that of the proxy.
    async fn start(
        peer: &Peer,
        form: &str,
        destination: Destination,
        workers: Workers,
        ack: &str,
    ) -> Self {
        let address = peer
            .url()
            .split(['/', '@', '?'])
            .rfind(|part| part.contains(':'))
            .unwrap();
        let port = address.rsplit(':').next().unwrap();
        let proxy = FaultProxy::start(&format!("tcp://127.0.0.1:{port}")).await;
        let url = form.replace(
            "{}",
            &peer
                .url()
                .replace(address, proxy.url().trim_start_matches("tcp://")),
        );
        let calls = Arc::new(Calls {
            events: Mutex::default(),
            gate: Semaphore::new(0),
        });
        let shared = Arc::clone(&calls);
        let handler = move |slow_calls: usize, delivery: Delivery, shutdown: Shutdown| {
            Arc::clone(&shared).handle(slow_calls, delivery, shutdown)
        };
        let factory = ConnectionFactory::from_url(&url).unwrap();
        let mut settings = ContainerSettings {
            concurrency: if workers == Workers::Two { "2-2" } else { "1" }
                .parse()
                .unwrap(),
            acknowledge: ack.parse().unwrap(),
            layers: vec![Arc::new(SlowMiddleware(Arc::clone(&calls)))],
            ..ContainerSettings::new(factory, destination, Arc::new(JsonConverter::new()))
        };
        settings.options.redelivery.non_blocking =
            (workers == Workers::OneWithoutOrder).then_some(true);
        let container =
            ListenerContainer::start(ListenerDef::new("slow", handler), settings).unwrap();
        or_timeout(container.ready()).await;
        Self {
            proxy,
            container,
            template: JmsTemplate::builder(peer.factory("")).build().unwrap(),
            calls,
        }
    }

    async fn send(&self, slow_calls: usize, group: Option<&str>) {
        let mut send = self.template.to(&self.container.settings().destination);
        if let Some(group) = group {
            send = send.group(group);
        }
        or_timeout(send.convert_and_send(&slow_calls))
            .await
            .unwrap();
    }

    async fn wait_for(&self, event: &str, count: usize) {
        wait_until(&format!("{count} calls are `{event}`"), || {
            self.calls.count(event) >= count
        })
        .await;
    }

    async fn cut_during_call(&self, number: usize) {
        self.wait_for("began", number).await;
        self.proxy.cut();
    }

    async fn assert_ends_with(self, events: &[&str]) {
        self.calls.gate.close();
        let workers = self.container.settings().concurrency.upper();
        wait_until(
            "the listener is idle and healthy, and has no extra worker",
            || {
                let status = self.container.status();
                (status.workers, status.busy, status.problem()) == (workers, 0, None)
            },
        )
        .await;
        assert_eq!(*self.calls.events.lock().unwrap(), events);
        assert!(or_timeout(self.container.stop()).await.is_clean());
    }
}

async fn listener_receives_while_the_handler_of_a_lost_message_finishes(peer: &Peer, form: &str) {
    let service = Service::start(
        peer,
        form,
        peer.queue("plain"),
        Workers::OneWithoutOrder,
        "auto",
    )
    .await;
    service.send(1, None).await;
    service.cut_during_call(1).await;
    service.send(0, None).await;
    service.wait_for("quick", 2).await;
    service
        .assert_ends_with(&["began", "told", "quick", "quick", "finished"])
        .await;
}

async fn grouped_handler_is_cancelled_before_its_message_runs_again(peer: &Peer, form: &str) {
    let service = Service::start(
        peer,
        form,
        peer.queue("grouped"),
        Workers::Two,
        "transacted",
    )
    .await;
    service.send(1, Some("a")).await;
    service.cut_during_call(1).await;
    service.wait_for("quick", 1).await;
    service
        .assert_ends_with(&["began", "told", "cancelled", "quick"])
        .await;
}

async fn only_worker_is_cancelled_before_a_later_message_runs(peer: &Peer, form: &str) {
    let service = Service::start(
        peer,
        form,
        peer.queue("ordered"),
        Workers::OneInOrder,
        "auto",
    )
    .await;
    service.send(1, None).await;
    service.send(0, None).await;
    service.cut_during_call(1).await;
    service.wait_for("quick", 2).await;
    service
        .assert_ends_with(&["began", "told", "cancelled", "quick", "quick"])
        .await;
}

async fn lost_message_runs_only_if_it_is_a_redelivery_without_order(peer: &Peer, form: &str) {
    let skipped = ["delayed", "returned", "quick"].as_slice();
    let called = ["delayed", "quick", "returned", "quick"].as_slice();
    for (name, count, group, events) in [
        ("first", 1, None, skipped),
        ("grouped.retry", 2, Some("a"), skipped),
        ("exclusive.retry?consumer.exclusive=true", 2, None, skipped),
        ("plain.retry", 2, None, called),
    ] {
        let queue = peer.queue(name);
        let service = Service::start(peer, form, queue.clone(), Workers::OneInOrder, "auto").await;
        let mut send = service.template.to(&queue).property(DELAYED_COUNT, count);
        if let Some(group) = group {
            send = send.group(group);
        }
        or_timeout(send.convert_and_send(&0)).await.unwrap();
        service.wait_for("delayed", 1).await;

        service.proxy.cut();
        let calls = events.iter().filter(|event| **event == "quick").count();
        service.wait_for("quick", calls).await;
        service.assert_ends_with(events).await;
    }
}

async fn run_scenarios(peer: Peer, form: &str) {
    tokio::join!(
        Box::pin(lost_message_runs_only_if_it_is_a_redelivery_without_order(
            &peer, form
        )),
        Box::pin(listener_receives_while_the_handler_of_a_lost_message_finishes(&peer, form)),
        Box::pin(only_worker_is_cancelled_before_a_later_message_runs(
            &peer, form
        )),
        Box::pin(grouped_handler_is_cancelled_before_its_message_runs_again(
            &peer, form
        )),
    );
}

#[tokio::test]
async fn loss_ends_the_work_on_corriere() {
    for form in ["{}", "failover:({})"] {
        run_scenarios(Peer::corriere().await, form).await;
    }
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn loss_ends_the_work_on_activemq() {
    for form in ["{}", "failover:({})"] {
        run_scenarios(Peer::activemq(), form).await;
    }
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn loss_ends_the_work_on_rabbitmq() {
    listener_receives_while_the_handler_of_a_lost_message_finishes(&Peer::rabbitmq(), "{}").await;
}

#[tokio::test]
async fn repeated_losses_degrade_health_and_do_not_pile_up_handlers() {
    let peer = Peer::corriere().await;
    let service = Service::start(
        &peer,
        "{}",
        peer.queue("repeated"),
        Workers::OneWithoutOrder,
        "auto",
    )
    .await;
    service.send(3, None).await;
    service.cut_during_call(1).await;
    service.wait_for("began", 2).await;
    assert_eq!(service.container.status().problem(), None);

    service.cut_during_call(2).await;
    service.wait_for("began", 3).await;
    assert!(
        service
            .container
            .status()
            .stuck
            .unwrap()
            .contains("back 2 times")
    );

    service
        .assert_ends_with(&[
            "began",
            "told",
            "began",
            "told",
            "cancelled",
            "began",
            "finished",
            "finished",
        ])
        .await;
}

#[tokio::test]
async fn handler_is_left_alone_if_its_message_will_not_come_again() {
    let peer = Peer::corriere().await;
    for (destination, ack) in [
        (peer.topic("volatile"), "auto"),
        (peer.queue("acknowledged"), "individual"),
    ] {
        let service = Service::start(&peer, "{}", destination, Workers::OneInOrder, ack).await;
        service.send(1, Some("a")).await;
        service.cut_during_call(1).await;
        wait_until("the worker is replaced", || {
            service.container.status().workers == 2
        })
        .await;
        or_timeout(service.container.ready()).await;
        service.send(0, None).await;
        service.wait_for("quick", 1).await;
        service
            .assert_ends_with(&["began", "quick", "finished"])
            .await;
    }
}

/// If a redelivered batch waited for its whole `linger`, further losses would use up its attempts.
#[tokio::test]
async fn batch_that_is_lost_while_it_gathers_runs_once_without_lingering() {
    let peer = Peer::corriere().await;
    let queue = peer.queue("gathering");
    let proxy = FaultProxy::start(peer.url()).await;
    let factory = ConnectionFactory::from_url(&format!("failover:({})", proxy.url())).unwrap();
    let converter = Arc::new(JsonConverter::new());
    let mut settings = ContainerSettings::new(factory, queue.clone(), converter);
    settings.options.batch.linger = Duration::from_hours(1);

    let handled = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&handled);
    let handler = move |batch: Batch<String>| {
        shared.lock().unwrap().extend(batch);
        async {}
    };
    let container = ListenerContainer::start(ListenerDef::new("batch", handler), settings).unwrap();
    or_timeout(container.ready()).await;

    peer.send_numbered(&queue, 4).await;
    wait_until("the batch is gathering", || {
        peer.stats(&queue).in_flight == 4
    })
    .await;
    proxy.cut();

    wait_until("the queue is empty", || peer.stats(&queue).pending == 0).await;
    assert_eq!(*handled.lock().unwrap(), ["m1", "m2", "m3", "m4"]);
    assert!(or_timeout(container.stop()).await.is_clean());
}
