//! The methods of exported types that only Corriere's own crates call. The facade does not export
//! these traits, so an application cannot name them, and they are exempt from semver.

pub use crate::admin::browse::QueueCursorInternals;
pub use crate::admin::queue_admin::QueueAdminInternals;
pub use crate::broker::BrokerInternals;
pub use crate::status::metrics::{DESTINATION_COUNTERS, DESTINATION_GAUGES, Metric};
pub use crate::status::problem::Problem;
pub use crate::status::stats::DestinationStatsInternals;
