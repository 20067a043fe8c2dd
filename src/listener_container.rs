//! Inspect, start, stop and resize the listeners of this process. Start with
//! [`Application::listener_registry`](crate::Application::listener_registry).

pub use corriere_container::application::ListenerRegistry;
pub use corriere_container::listener_container::{
    AbandonedInvocation, ContainerError, ContainerState, ContainerStatus, DeliveryOutcome, Hold,
    HoldReason, ListenerContainer, StopReport,
};
