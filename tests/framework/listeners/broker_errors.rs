//! Tests that the listener container does not reconnect when a handler returns an error that merely
//! looks like a connection failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use corriere::core::ConnectionFactory;
use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_container::listener_container::{DeliveryObserver, DeliveryReport};
use corriere_core::internal::JmsErrorInternals;
use corriere_core::provider::{ProviderError, ProviderScheme};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use crate::listeners::support::{Fixture, Log};

/// The number of connections opened through `counted://` URLs. A global counter is safe because
/// only one test uses this URL scheme.
static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

inventory::submit! {
    ProviderScheme { scheme: "counted", open: |name| intercepted_provider(name, Counted::new) }
}

#[derive(Debug)]
struct Counted;

impl Counted {
    fn new() -> Self {
        CONNECTIONS.fetch_add(1, Ordering::SeqCst);
        Self
    }
}

impl Interceptor for Counted {}

#[jms_listener(queue = "a", ack = "transacted")]
async fn returns_provider_error(
    text: String,
    log: Bean<Log>,
) -> Result<(), corriere::core::JmsError> {
    log.add(&text);
    // An outage costs no attempt, so these messages would be redelivered forever.
    if log.all().iter().filter(|it| **it == text).count() > 7 {
        return Ok(());
    }
    match text.as_str() {
        "lost" => Err(ProviderError::ConnectionLost.into()),
        "unreachable" => Err(ProviderError::Unreachable {
            url: "tcp://elsewhere:1".into(),
            reason: "no route".into(),
        }
        .into()),
        "rolled back" => Err(corriere::core::JmsError::transaction_rolled_back(
            "another transaction".into(),
            false,
        )),
        _ => Ok(()),
    }
}

/// A delivery observer that records each report and then panics.
#[derive(Debug)]
struct PanickingObserver(Arc<crate::listeners::support::ReportLog>);

impl DeliveryObserver for PanickingObserver {
    fn on_delivery(&self, report: &DeliveryReport) {
        self.0.on_delivery(report);
        panic!("observer panic");
    }
}

/// The container keeps its connection even if a handler's error looks like a connection error.
/// Spring reconnects in that case.
#[tokio::test]
async fn container_does_not_reconnect_after_a_handler_error_or_an_observer_panic() {
    let fixture = Fixture::new().await;
    let factory =
        ConnectionFactory::from_url(&format!("counted://{}", fixture.broker.name())).unwrap();
    let container = fixture
        .start_with(returns_provider_error::DEF, |settings| {
            settings.factory = factory;
            settings.observer = Some(Arc::new(PanickingObserver(Arc::clone(&fixture.reports))));
        })
        .await;
    for (failures, (text, part)) in [
        ("lost", "connection"),
        ("unreachable", "no route"),
        ("rolled back", "another transaction"),
    ]
    .into_iter()
    .enumerate()
    {
        fixture.send("a", text).await;
        fixture.reports.wait_for(failures * 8 + 1).await;
        fixture.advance_until_reports(failures * 8 + 7).await;
        let reports = fixture.reports.all();
        let current = &reports[failures * 8..];
        assert!(
            current
                .iter()
                .all(|report| report.outcome == DeliveryOutcome::Redelivered
                    || report.outcome == DeliveryOutcome::DeadLettered)
        );
        assert!(
            current[0].failure.as_ref().unwrap().contains(part),
            "{:?}",
            current[0]
        );
        if text != "rolled back" {
            fixture.advance_until_reports(failures * 8 + 8).await;
        }
    }

    fixture.send("a", "good").await;
    assert_eq!(
        fixture.reports.wait_for(24).await[23].outcome,
        DeliveryOutcome::Settled
    );

    fixture.wait_until_empty("a").await;
    assert_eq!(
        CONNECTIONS.load(Ordering::SeqCst),
        1,
        "container should not reconnect"
    );

    let status = container.status();
    assert_eq!((status.failed, status.connection_error), (21, None));
    assert_eq!(
        fixture.drain_texts("DLQ.a").await,
        [("rolled back".to_owned(), 1)]
    );
}
