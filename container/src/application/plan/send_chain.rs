//! Assembles the send middleware that an application's templates and listeners share.

use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_templates::send_middleware::{PropagateHeaders, SendChain, SendLayer};

use super::Planner;
use crate::config::ConfigError;

impl Planner<'_> {
    /// Returns the send middleware. The layer that propagates headers runs first, so that the
    /// application's middleware can check those headers.
    pub(super) fn send_chain(&self) -> SendChain {
        let mut layers = Vec::new();
        if let Some(names) = &self.configuration.application.propagate_headers
            && !names.value.is_empty()
        {
            layers.push(SendLayer::new(PropagateHeaders::new(&names.value)));
        }

        for provided in self.inputs.beans {
            if let Some(layer) = provided.bean.downcast::<SendLayer>() {
                layers.push(SendLayer::clone(&layer));
            }
        }

        SendChain::new(layers)
    }

    pub(super) fn check_propagated_headers(&mut self) {
        let Some(names) = &self.configuration.application.propagate_headers else {
            return;
        };
        for name in &names.value {
            if let Err(expected) = PropagateHeaders::check_name(name) {
                self.problems.push(ConfigError::value(
                    names.location.narrow_to(name),
                    format!("{name:?}"),
                    expected.to_owned(),
                ));
            }
        }
    }
}
