//! Test fixture that starts a Corriere broker from an application configuration.

use corriere::broker::DestinationStats;
use corriere::core::{Destination, Message};
use corriere::prelude::*;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_tests::application_helpers::start_application;
use corriere_tests::broker_helpers::wait_for_stats;

/// An application that runs only a broker and its acceptor.
#[derive(Debug)]
pub(crate) struct TestBroker {
    app: Application,
    url: String,
}

impl TestBroker {
    /// Starts a broker on a free port. `extra_config` is added to the `[broker]` table.
    pub(crate) async fn start(name: &str, extra_config: &str) -> Self {
        Self::start_on(name, 0, extra_config).await
    }

    pub(crate) async fn start_on(name: &str, port: u16, extra_config: &str) -> Self {
        let text = format!(
            "[broker]\nname = \"{name}\"\nlisten = [\"tcp://127.0.0.1:{port}\"]\n{extra_config}\n[message_converters.text]\ntype = \"text\"\n\
             [templates.any]\nmessage_converter = \"text\"\nreceive_timeout = \"60s\""
        );
        let app = start_application(&text).await;
        let [url] = app.listen_urls().try_into().unwrap();
        Self { app, url }
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Returns a template with an in-process connection to the broker.
    pub(crate) fn template(&self) -> JmsTemplate {
        self.app.bean("any").unwrap()
    }

    /// Receives the next message from `queue`. Panics on timeout.
    pub(crate) async fn receive(&self, queue: &str) -> Message {
        self.template()
            .from(queue)
            .receive()
            .await
            .unwrap()
            .unwrap()
    }

    pub(crate) fn stats(&self, queue: &str) -> DestinationStats {
        self.app
            .broker()
            .unwrap()
            .counts(&Destination::queue(queue).unwrap())
            .unwrap_or_default()
    }

    /// Stops the broker as SIGTERM would, without waiting for clients.
    pub(crate) async fn stop_now(self) {
        self.app.stop().await;
    }

    /// Stops the broker once no messages are in flight. Asserts that every destination's message
    /// counters balance.
    pub(crate) async fn stop(self) {
        let broker = self.app.broker().unwrap();
        for destination in broker.destinations() {
            wait_for_stats(broker, &destination, |stats| {
                assert!(stats.are_conserved(), "{destination}: {stats:?}");
                stats.in_flight == 0
            })
            .await;
        }
        self.app.stop().await;
    }
}
