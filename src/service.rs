//! See and control all instances of a service from any of them. Start with
//! [`Application::service`](crate::Application::service).

pub use corriere_container::service::{
    Instance, ListenerSummary, RecentError, RunningMessage, Service, ServiceError,
};
