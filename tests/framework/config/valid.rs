//! Tests that valid configurations are parsed correctly.

use std::path::Path;
use std::time::Duration;

use corriere::config::Origin;
use corriere::core::{DeliveryMode, Destination, Priority, RedeliveryOverrides};
use corriere::listener::Concurrency;
use corriere::templates::ReceiveTimeout;
use corriere_broker_host::config::DeadLetterConfig;
use corriere_config::internal::LocationInternals;
use corriere_container::config::Preset;
use corriere_container::listener::AckMode;
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::{DestinationPattern, RedeliveryPolicy};

use crate::{BrokerTable, read};

#[test]
fn every_supported_table_and_key_is_parsed() {
    let configuration = read(
        r#"
        [broker]
        name = "shop"
        listen = ["tcp://127.0.0.1:61616", "tcp://127.0.0.1:${env:PORT:-0}"]
        preset = "activemq"
        memory_limit = "64MiB"
        send_timeout = "30s"
        prioritized_messages = true
        dead_letter_strategy = "shared"
        dead_letter_non_persistent = true

        [broker.policies.orders]
        queue = "shop.orders.>"
        prefetch = 5
        dead_letter_strategy = "discard"
        dead_letter_non_persistent = false
        redelivery = { maximum_redeliveries = -1, jitter_percent = 0 }

        [broker.policies.prices]
        topic = "shop.*.prices"

        [broker.redelivery]
        maximum_redeliveries = -1
        initial_delay = "200ms"
        delay = "1s"
        backoff_multiplier = 2
        maximum_delay = "1m"
        jitter_percent = 15
        non_blocking = true

        [connection_factories.main]
        url = "vm://shop?jms.redeliveryPolicy.maximumRedeliveries=6"
        user = "clerk"
        password = "geheim"
        client_id = "counter"
        send_timeout = "5s"
        prefetch = { queue = 7, topic = 8, bounded_extension = false }

        [destinations]
        orders = { queue = "shop.orders" }
        prices = { topic = "shop.prices" }

        [message_converters.json]
        type = "json"

        [templates.order_template]
        connection_factory = "main"
        default_destination = "orders"
        receive_timeout = "60s"
        message_converter = "json"
        delivery_mode = "non_persistent"
        priority = 7
        time_to_live = "1h"
        transacted = true
        session_pool_size = 4

        [listener_containers.default]
        connection_factory = "main"
        concurrency = "1-4"
        enabled = true
        shutdown_timeout = "20s"
        idle_timeout = "1m"
        recovery_interval = "1s"
        maximum_recovery_interval = "2m"
        prefetch = 5
        message_converter = "json"
        ack = "client"

        [listeners.on_order]
        enabled = false
        container = "default"
        queue = "orders"
        ack = "transacted"
        concurrency = 16
        prefetch = 1
        send_to = "queue://elsewhere"
        message_converter = "json"

        [beans.mailer]
        type = "smtp_mailer"
        url = "smtp://127.0.0.1:2525"

        [application]
        required_listeners = ["on_order"]
        "#,
    )
    .unwrap();

    let broker = configuration.broker().unwrap();
    assert_eq!(broker.name, "shop");
    assert_eq!(
        broker.listen.unwrap().value,
        ["tcp://127.0.0.1:61616", "tcp://127.0.0.1:0"]
    );
    assert_eq!(broker.preset, Some(Preset::ActiveMq));
    assert_eq!(broker.memory_limit, 64 * 1024 * 1024);
    assert_eq!(broker.send_timeout, Duration::from_secs(30));
    assert!(broker.prioritized_messages);
    assert_eq!(broker.dead_letter_strategy, DeadLetterConfig::Shared);
    assert_eq!(broker.dead_letter_non_persistent, Some(true));
    assert_eq!(
        broker.redelivery,
        RedeliveryOverrides::default()
            .with_maximum_redeliveries(None)
            .with_initial_delay(Duration::from_millis(200))
            .with_delay(Duration::from_secs(1))
            .with_backoff_multiplier(Some(2.0))
            .with_maximum_delay(Some(Duration::from_secs(60)))
            .with_jitter_percent(15)
            .with_non_blocking(true)
            .apply_to(&RedeliveryPolicy::default())
    );

    let [orders, prices] = ["orders", "prices"].map(|name| broker.policies.get(name).unwrap());
    assert_eq!(
        orders.pattern.value,
        DestinationPattern::queue("shop.orders.>").unwrap()
    );
    assert_eq!(
        (orders.prefetch, orders.dead_letter_strategy),
        (Some(5), Some(DeadLetterConfig::Discard))
    );
    assert_eq!(orders.dead_letter_non_persistent, Some(false));
    assert_eq!(
        orders.redelivery,
        RedeliveryOverrides::default()
            .with_maximum_redeliveries(None)
            .with_jitter_percent(0)
    );
    assert_eq!(
        prices.pattern.value,
        DestinationPattern::topic("shop.*.prices").unwrap()
    );
    assert_eq!(
        (prices.prefetch, &prices.redelivery),
        (None, &RedeliveryOverrides::default())
    );

    let main = configuration.connection_factories.get("main").unwrap();
    assert_eq!(main.user.as_ref().unwrap().value, "clerk");
    assert_eq!(main.password.as_ref().unwrap().value, "geheim");
    assert_eq!(main.client_id.as_ref().unwrap().value, "counter");
    assert_eq!(main.send_timeout, Some(Duration::from_secs(5)));
    assert_eq!(
        (
            main.prefetch.queue,
            main.prefetch.topic,
            main.prefetch.bounded_extension
        ),
        (Some(7), Some(8), Some(false))
    );
    assert!(!format!("{main:?}").contains("geheim"));

    let destinations = configuration.destinations;
    assert_eq!(
        destinations.resolve("orders").unwrap(),
        Destination::queue("shop.orders").unwrap()
    );
    assert_eq!(
        destinations.resolve("prices").unwrap(),
        Destination::topic("shop.prices").unwrap()
    );

    let template = configuration.templates.get("order_template").unwrap();
    assert_eq!(
        template.receive_timeout,
        ReceiveTimeout::After(Duration::from_secs(60))
    );
    assert_eq!(template.delivery_mode, Some(DeliveryMode::NonPersistent));
    assert_eq!(template.priority, Some(Priority::new(7).unwrap()));
    assert_eq!(template.time_to_live, Some(Duration::from_secs(3_600)));
    assert_eq!((template.transacted, template.session_pool_size), (true, 4));
    let factory = template.connection_factory.as_ref().unwrap();
    assert_eq!(factory.value, "main");
    assert_eq!(
        factory.location.key(),
        "templates.order_template.connection_factory"
    );
    assert_eq!(
        *factory.location.origin(),
        Origin::File {
            name: "config.toml".to_owned(),
            position: Some((47, 30))
        }
    );

    let container = configuration.listener_containers.get("default").unwrap();
    assert_eq!(container.concurrency, Concurrency::new(1, 4));
    assert_eq!(container.shutdown_timeout, Duration::from_secs(20));
    assert_eq!(container.prefetch, Some(5));
    assert_eq!(container.idle_timeout, Duration::from_secs(60));
    assert_eq!(container.recovery_interval, Duration::from_secs(1));
    assert_eq!(
        container.maximum_recovery_interval,
        Duration::from_secs(120)
    );
    assert!(container.enabled.value);
    assert_eq!(container.acknowledge, AckMode::Client);

    let listener = &configuration.listeners.get("on_order").unwrap().settings;
    assert_eq!(listener.acknowledge, AckMode::Transacted);
    assert!(!listener.enabled.value);
    assert_eq!(listener.concurrency, Concurrency::new(1, 16));
    assert_eq!(listener.prefetch, Some(1));
    assert_eq!(
        configuration.beans.get("mailer").unwrap().bean_type.value,
        "smtp_mailer"
    );
    assert_eq!(
        configuration.application.required_listeners.unwrap().value,
        ["on_order"]
    );
}

#[test]
fn small_store_limit_shortens_the_default_segments() {
    for (limit, segment_bytes) in [("64MiB", 2 << 20), ("50GiB", 32 << 20)] {
        let configuration = read(&format!("[broker.store]\nstore_limit = '{limit}'")).unwrap();
        assert_eq!(
            configuration.broker().unwrap().store.max_file_length,
            segment_bytes
        );
    }
}

#[test]
fn message_store_settings_are_parsed() {
    let broker = |text: &str| read(text).unwrap().broker().unwrap();
    assert_eq!(broker("[broker]").data_directory, None);

    let broker = broker(
        r#"
        [broker]
        data_directory = "data"
        sync_on_write = false

        [broker.store]
        max_file_length = "16KiB"
        store_limit = "2240KiB"
        ack_sync = true
        checkpoint_size = "1MiB"
        cleanup_interval = "5s"
        archive_data_logs = true
        directory_archive = "old"
        "#,
    );
    let data_directory = broker.data_directory.unwrap();
    assert_eq!(data_directory.value, Path::new("data"));
    assert_eq!(
        data_directory.location.to_string(),
        "`broker.data_directory` (config.toml:3:26)"
    );
    assert!(!broker.sync_on_write);
    let parsed = broker.store;
    assert_eq!(parsed.max_file_length, 16 << 10);
    assert_eq!(parsed.store_limit, Some(2_240 << 10));
    assert!(parsed.ack_sync);
    assert_eq!(parsed.checkpoint_size, 1 << 20);
    assert_eq!(parsed.cleanup_interval, Duration::from_secs(5));
    assert!(parsed.archive_data_logs);
    assert_eq!(parsed.directory_archive, Path::new("old"));
}

/// Sets all twelve options of ActiveMQ's legacy AMQ message store to their documented defaults.
#[test]
fn options_of_the_legacy_activemq_message_store_are_accepted_or_explained() {
    let errors = crate::errors(
        r#"
        [broker.store]
        directory = "activemq-data"
        use_nio = true
        sync_on_write = false
        max_file_length = "32mb"
        persistent_index = true
        max_checkpoint_message_add_size = "4kb"
        cleanup_interval = 30000
        index_bin_size = 1024
        index_key_size = 96
        index_page_size = "16kb"
        directory_archive = "archive"
        archive_data_logs = false
        "#,
    );
    assert_eq!(errors.len(), 8, "{errors:?}");
    assert!(
        errors
            .iter()
            .all(|error| error.contains("this key is not supported; ")),
        "{errors:?}"
    );
    assert_eq!(
        errors[0],
        "`broker.store.directory` (config.toml:3:9): this key is not supported; use `broker.data_directory`"
    );
}

#[test]
fn empty_configuration_is_valid() {
    let configuration = read("").unwrap();
    assert!(configuration.broker().is_none());
    assert!(configuration.destinations.table().is_none());
    assert_eq!(configuration.templates.names().count(), 0);
}

#[test]
fn empty_broker_table_uses_defaults() {
    let broker = read("[broker]").unwrap().broker().unwrap();
    assert_eq!(broker.name, "local");
    assert_eq!(broker.redelivery, RedeliveryPolicy::default());
}

#[test]
fn beans_are_listed_in_the_order_in_which_they_appear_in_the_file() {
    let text: String = ["zebra", "apple", "mango"]
        .map(|name| format!("[beans.{name}]\ntype = \"x\"\n"))
        .concat();
    assert_eq!(
        read(&text).unwrap().beans.names().collect::<Vec<_>>(),
        ["zebra", "apple", "mango"]
    );
}

/// As in Spring, a receive timeout of 0 means "wait forever" and -1 means "do not wait".
#[test]
fn receive_timeout_accepts_duration_or_milliseconds() {
    let cases = [
        ("60000", ReceiveTimeout::After(Duration::from_secs(60))),
        ("\"60000\"", ReceiveTimeout::After(Duration::from_secs(60))),
        (
            "\"500ms\"",
            ReceiveTimeout::After(Duration::from_millis(500)),
        ),
        ("5", ReceiveTimeout::After(Duration::from_millis(5))),
        ("0", ReceiveTimeout::Indefinite),
        ("\"0s\"", ReceiveTimeout::Indefinite),
        (
            "9223372036854775807",
            ReceiveTimeout::After(Duration::from_millis(i64::MAX as u64)),
        ),
        ("-1", ReceiveTimeout::NoWait),
        ("\"-1\"", ReceiveTimeout::NoWait),
    ];
    for (input, expected) in cases {
        let read = read(&format!("[templates.t]\nreceive_timeout = {input}")).unwrap();
        assert_eq!(
            read.templates.get("t").unwrap().receive_timeout,
            expected,
            "{input}"
        );
    }
}

#[test]
fn single_concurrency_value_is_the_maximum_number_of_workers() {
    for input in ["5", "\"5\"", "\"1-5\""] {
        let read = read(&format!("[listeners.on_order]\nconcurrency = {input}")).unwrap();
        let concurrency = read.listeners.get("on_order").unwrap().settings.concurrency;
        assert_eq!(concurrency, Concurrency::new(1, 5), "{input}");
        assert_eq!("5".parse(), Ok(concurrency));
    }
}

#[test]
fn destination_names_keep_their_dots_and_letter_case() {
    let read = read("[destinations]\n\"Orders.IN\" = { queue = \"shop.Orders\" }").unwrap();
    assert_eq!(
        read.destinations.queue("Orders.IN").unwrap().name(),
        "shop.Orders"
    );
}
