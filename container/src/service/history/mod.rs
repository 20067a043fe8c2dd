//! Reads the history: searches the attempts of a listener, and follows a message to its outputs.

mod model;
mod reader;
pub(crate) mod search;
mod timeline;

pub use self::model::{Attempt, Coverage, HistoryPage, Timeline, TimelineEntry};
pub use self::search::History;
pub(super) use self::timeline::timeline;
pub use crate::history::Gap;
