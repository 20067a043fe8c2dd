//! Plugs MQTT into the shared network layer.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker_net::{BrokerContext, Client, LinkedProtocol, ListenOptions, Protocol, Stream};
use corriere_core::url_option::UrlOption;

use crate::connection;
use crate::options::{MqttOptions, URL_OPTIONS};

/// MQTT over TCP, TLS or WebSocket.
#[derive(Debug)]
pub struct Mqtt {
    broker: BrokerContext,
    options: MqttOptions,
}

impl Mqtt {
    /// Creates the MQTT protocol handler for one of the broker's listen addresses.
    #[must_use]
    pub fn new(broker: BrokerContext, options: MqttOptions) -> Self {
        Self { broker, options }
    }
}

inventory::submit! {
    LinkedProtocol {
        feature: "broker-mqtt",
        add: |protocols| protocols.add(|broker, _, options| Mqtt::new(broker, options)),
    }
}

#[async_trait]
impl Protocol for Mqtt {
    type Options = MqttOptions;

    const NAME: &'static str = "MQTT";
    const SCHEMES: &'static [&'static str] = &["mqtt", "mqtt+nio"];
    const TLS_SCHEMES: &'static [&'static str] = &["mqtt+ssl", "mqtt+nio+ssl", "mqtts"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<MqttOptions>>] = URL_OPTIONS;
    const SUBPROTOCOLS: &'static [&'static str] = &["mqtt", "mqttv3.1"];

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        connection::serve(&self.broker, &self.options, stream, &client).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        connection::reject(stream, reason).await;
    }
}
