//! Identifies the consumer that failed to process a dead-lettered message. The `dead_letter` module
//! writes and reads this identity.

/// Identifies one of the readers of a destination.
///
/// Several readers can fail on the same message and share a dead-letter queue, so a dead letter
/// records its reader.
#[derive(Clone, Debug, Default)]
pub struct Subscriber {
    pub(crate) subscription: Option<String>,
    pub(crate) client_id: Option<String>,
    pub(crate) consumer_group: Option<String>,
}
