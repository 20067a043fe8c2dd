//! Counts, searches, runs and deletes the messages in a service's queues. Get the handle from
//! [`Application::messages`](crate::Application::messages).

pub use corriere_container::messages::{
    Count, MessagePage, Messages, MessagesError, Operation, QueueSummary, QueuedMessage, State,
};
