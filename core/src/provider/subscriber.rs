//! The consumer that a dead letter names. The module `dead_letter` writes and reads it.

/// Tells one reader of a destination from the others. Several can fail on one message, and share a dead-letter queue.
#[derive(Clone, Debug, Default)]
pub struct Subscriber {
    pub(crate) subscription: Option<String>,
    pub(crate) client_id: Option<String>,
    pub(crate) consumer_group: Option<String>,
}
