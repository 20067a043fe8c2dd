//! The methods of exported types that only Corriere's own crates call.
//!
//! The `corriere` crate does not export these traits, so an application cannot name them, and they
//! are exempt from semver.

pub use crate::advisory::AdvisoryInternals;
pub use crate::advisory::ConnectionDetailsInternals;
pub use crate::advisory::ConsumerDetailsInternals;
pub use crate::client::connection::ConnectionFactoryConnectionInternals;
pub use crate::client::connection::ConnectionInternals;
pub use crate::client::factory::ConnectionFactoryInternals;
pub use crate::client::session::SessionInternals;
pub use crate::client::session::call::SessionCallInternals;
pub use crate::client::session::capture::SessionCaptureInternals;
pub use crate::client::session::consumer::ConsumerInternals;
pub use crate::client::session::delivery::DeliveryInternals;
pub use crate::destination::DestinationInternals;
pub use crate::destination::routing::DestinationRoutingInternals;
pub use crate::error::JmsErrorInternals;
pub use crate::error::QueueErrorInternals;
pub use crate::id::ConnectionIdInternals;
pub use crate::message::MessageInternals;
pub use crate::message::error::MessageErrorInternals;
pub use crate::message::headers::PriorityInternals;
pub use crate::message::map::MapBodyInternals;
pub use crate::message::properties::PropertiesInternals;
pub use crate::provider::ack::CauseInternals;
pub use crate::provider::capability::CapabilitiesInternals;
pub use crate::provider::cursor::CursorInternals;
pub use crate::provider::error::MemoryHolderInternals;
pub use crate::redelivery::RedeliveryOverridesInternals;
pub use crate::schedule::ScheduleInternals;
pub use crate::selector::SelectorInternals;
pub use crate::time::ClockInternals;
pub use crate::url_option::UrlOptionErrorInternals;
