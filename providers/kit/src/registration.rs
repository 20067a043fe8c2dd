//! Turns a driver into the provider of a URL scheme.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{
    ConnectOptions, Cursor, DeliverySink, Profile, Provider, ProviderConnection, ProviderError,
    RetryDelays, SubscriptionKind,
};
use corriere_core::{Destination, Message, RedeliveryPolicy, Selector};
use percent_encoding::percent_decode_str;

use crate::checks;
use crate::connection::{Connection, capabilities};
use crate::driver::{Driver, Link, Receiver};

/// Registers a driver for a URL scheme: `register_driver!("acme", AcmeDriver::parse)`.
///
/// The second argument is a function of the type `fn(&str) -> Result<impl Driver, ProviderError>`.
/// It receives the part of the URL after `acme://`, with only the options whose names start with
/// `acme.`. The function must reject unknown options, and must not do I/O.
#[macro_export]
macro_rules! register_driver {
    ($scheme:expr, $parse:expr) => {
        $crate::__private::inventory::submit! {
            $crate::__private::ProviderScheme {
                scheme: $scheme,
                open: |address| {
                    let parse: fn(&str) -> ::core::result::Result<_, _> = $parse;
                    parse(address.trim_start_matches("//")).map($crate::provider)
                },
            }
        }
    };
}

/// Wraps `driver` in a `Provider`, the interface through which Corriere uses a broker.
#[must_use]
pub fn provider<D: Driver>(driver: D) -> Arc<dyn Provider> {
    Arc::new(KitProvider(Arc::new(driver)))
}

/// Splits a driver's address from its options, and percent-decodes the options' values.
///
/// The options' names keep their prefix. Their values can be secrets, so an error should quote only
/// the returned address.
#[must_use]
pub fn split_options(address: &str) -> (&str, Vec<(String, String)>) {
    let (address, query) = address.split_once('?').unwrap_or((address, ""));
    let mut options = Vec::new();
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        options.push((
            name.to_owned(),
            percent_decode_str(value).decode_utf8_lossy().into_owned(),
        ));
    }
    (address, options)
}

#[derive(Debug)]
struct KitProvider<D>(Arc<D>);

#[async_trait]
impl<D: Driver> Provider for KitProvider<D> {
    fn check_destination(
        &self,
        destination: &Destination,
        selector: Option<&Selector>,
    ) -> Result<(), ProviderError> {
        checks::destination(&*self.0, destination, selector)
    }

    fn check_cursor(&self, destination: &Destination, cursor: &Cursor) -> Result<(), String> {
        self.0.check_cursor(destination, cursor)
    }

    fn consumer_group(
        &self,
        destination: &Destination,
        kind: &SubscriptionKind,
        client_id: Option<&str>,
        cursor: &Cursor,
    ) -> Option<String> {
        self.0.consumer_group(destination, kind, client_id, cursor)
    }

    fn check_send(&self, message: &Message) -> Result<(), ProviderError> {
        checks::later_send(&*self.0, message)
    }

    fn check_redelivery(&self, policy: &RedeliveryPolicy) -> Result<(), String> {
        self.0.check_redelivery(policy)
    }

    fn alarm(&self) -> Option<String> {
        self.0.alarm()
    }

    fn profile(&self) -> Profile {
        let stores_attempts = <D::Link as Link>::Receiver::STORES_ATTEMPTS;
        Profile {
            name: D::NAME,
            capabilities: Some(capabilities::<D>()),
            default_max_bytes: D::DEFAULT_MAX_BYTES,
            restricts_property_names: false,
            has_atomic_transactions: D::Link::HAS_ATOMIC_COMMITS,
            can_pipeline_outputs: D::CAN_PIPELINE_OUTPUTS,
            has_flow_control: false,
            send_id_property: D::SEND_ID_PROPERTY,
            retry_delays: if stores_attempts {
                RetryDelays::StoredByBroker
            } else {
                RetryDelays::HeldByConnection
            },
            fixed_prefetch: D::PREFETCH,
            limits_returns: D::LIMITS_RETURNS,
            closes_slowly: D::CLOSES_SLOWLY,
            queues_may_need_consumers: D::QUEUES_MAY_NEED_CONSUMERS,
            has_dead_letter_exchanges: D::HAS_DEAD_LETTER_EXCHANGES,
            chooses_dead_letter_queues: false,
            lease: self.0.lease(),
        }
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        Ok(Arc::new(
            Connection::open(Arc::clone(&self.0), options, sink).await?,
        ))
    }
}
