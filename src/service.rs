//! Operate a service from any of its instances.
//!
//! You can pause the service's listeners. You can also list, run, retry and delete its messages and
//! dead letters. Start with [`Application::service`](crate::Application::service).

pub use corriere_container::service::{
    Action, CauseGroup, Causes, Count, Edit, Instance, ListenerHandle, ListenerSummary, Matches,
    Page, Progress, QueueHandle, QueueSummary, QueuedMessage, RecentError, RunningMessage,
    Selection, Service, ServiceError, State,
};
