//! What push subscriptions and pull points read from.

use std::sync::Arc;

use corriere_core::Destination;

use crate::consumer::Consumer;

/// The messages of a subscription.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) id: String,
    pub(super) address: String,
    pub(super) topic: Destination,
    pub(super) consumer: Arc<Consumer>,
}
