//! The middleware that implements the configuration key `application.propagate_headers`.

use std::sync::Arc;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{BRIDGE_DUPLICATE_ID, GROUP_ID};
use corriere_core::schedule::JOB_ID;
use corriere_core::{Message, Properties};

use super::{Outgoing, SendMiddleware, SendRejection};
use crate::requests::CORRELATION_PREFIX;

const CORRELATION_ID: &str = "JMSCorrelationID";

/// The headers that must not be propagated, because they describe one particular message. Copying
/// them could make an outgoing message unreadable, delay it, or mark it as a duplicate.
const RESERVED_NAMES: [&str; 4] = [
    Properties::CONTENT_TYPE,
    Properties::TYPE_NAME,
    JOB_ID,
    BRIDGE_DUPLICATE_ID,
];
const RESERVED_PREFIXES: [&str; 6] = ["JMS", "AMQ_", "_AMQ_", "ActiveMQ.", "corriere", "$corriere"];

/// Copies headers from a handler's incoming message to the messages that the handler sends. A
/// header that the outgoing message already has is left unchanged.
#[derive(Debug)]
pub struct PropagateHeaders {
    names: Vec<Arc<str>>,
}

impl PropagateHeaders {
    /// Creates the middleware for names that have passed [`check_name`](Self::check_name).
    #[must_use]
    pub fn new(names: &[String]) -> Self {
        Self {
            names: names.iter().map(|name| name.as_str().into()).collect(),
        }
    }

    /// Checks that the header `name` can be copied. It need not be a JMS identifier, because
    /// clients of other protocols send names such as `x-request-id`.
    ///
    /// # Errors
    /// Returns a description of what is expected instead.
    pub fn check_name(name: &str) -> Result<(), &'static str> {
        if name == CORRELATION_ID || name == GROUP_ID {
            return Ok(());
        }

        if name.is_empty() || name.contains(['*', ',', ' ']) {
            return Err("the exact name of one header");
        }
        if RESERVED_NAMES.contains(&name)
            || RESERVED_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix))
        {
            return Err(
                "`JMSCorrelationID`, `JMSXGroupID` or one of the application's own properties",
            );
        }
        Ok(())
    }
}

impl SendMiddleware for PropagateHeaders {
    fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection> {
        let inputs = outgoing.inputs();
        let output = outgoing.message_mut();

        for name in &self.names {
            if &**name == CORRELATION_ID {
                copy_correlation_id(inputs, output);
            } else if output.properties().get(name).is_none()
                && let Some(value) = common_value(inputs, |input| input.properties().get(name))
            {
                output
                    .properties_mut_unchecked()
                    .set_unchecked(Arc::clone(name), value.clone());
            }
        }

        Ok(())
    }
}

fn copy_correlation_id(inputs: &[Message], output: &mut Message) {
    let Some(id) = common_value(inputs, |input| input.headers().correlation_id.as_ref()) else {
        return;
    };
    // Do not copy a correlation id that a template generated for a request. The outgoing message
    // would be mistaken for that request.
    if output.headers().correlation_id.is_none() && !id.starts_with(CORRELATION_PREFIX) {
        output.headers_mut().correlation_id = Some(Arc::clone(id));
    }
}

/// Returns the value of a header only if it is the same in all `inputs`.
///
/// If the values in a batch differ, it would be unsafe to take the first value. For example, an
/// outgoing message could get the id of the wrong tenant.
fn common_value<'a, T: PartialEq>(
    inputs: &'a [Message],
    read: impl Fn(&'a Message) -> Option<&'a T>,
) -> Option<&'a T> {
    let (first, others) = inputs.split_first()?;
    let value = read(first)?;
    others
        .iter()
        .all(|other| read(other) == Some(value))
        .then_some(value)
}
