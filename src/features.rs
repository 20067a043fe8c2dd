//! The effects of Cargo features that do not export a new item: choosing the variant of a macro,
//! and linking optional crates.

// The variant of each macro is chosen here. If `corriere-macros` had these features itself,
// changing a feature would recompile every crate that depends on it.
#[cfg(feature = "sql")]
pub use corriere_macros::saga;
#[cfg(not(feature = "sql"))]
pub use corriere_macros::saga_without_database as saga;
#[cfg(feature = "testing")]
pub use corriere_macros::test;
#[cfg(not(feature = "testing"))]
pub use corriere_macros::test_without_kit as test;

/// Support for macro-generated code. Not public API.
#[doc(hidden)]
pub mod __private {
    pub use corriere_container::__private::*;
    #[cfg(feature = "sql")]
    pub use corriere_sql::__private::*;
    #[cfg(feature = "testing")]
    pub use corriere_testing::{run_test, run_test_with_faults};
}

/// Links the crates that are used only through what they register.
///
/// A provider registers its URL schemes, and a protocol registers its listen addresses. A converter
/// registers its type, and the trace exporter registers its layer.
mod linked {
    #[cfg(feature = "activemq")]
    use corriere_activemq as _;
    #[cfg(feature = "broker-amqp")]
    use corriere_broker_amqp as _;
    #[cfg(feature = "broker-http")]
    use corriere_broker_http as _;
    #[cfg(feature = "broker-mqtt")]
    use corriere_broker_mqtt as _;
    #[cfg(feature = "broker-stomp")]
    use corriere_broker_stomp as _;
    #[cfg(feature = "broker-xmpp")]
    use corriere_broker_xmpp as _;
    #[cfg(feature = "kafka")]
    use corriere_kafka as _;
    #[cfg(feature = "nats")]
    use corriere_nats as _;
    #[cfg(feature = "opentelemetry")]
    use corriere_observability as _;
    #[cfg(feature = "rabbitmq")]
    use corriere_rabbitmq as _;
    #[cfg(feature = "schema-registry")]
    use corriere_schema_registry as _;
}
