//! A send whose body is inflated in steps.

use corriere_activemq::conversion::Inflater;
use corriere_activemq::structures as wire;

use super::confirmations::Responder;

/// The most that a body is inflated at a time. Other connections run between two steps.
const MAX_INFLATE_STEP_BYTES: usize = 1024 * 1024;

/// A send whose compressed body is too large to inflate without reserving memory. The connection
/// handles no further command until it has been submitted.
#[derive(Debug)]
pub(crate) struct InflatingSend {
    pub(crate) message: Box<wire::Message>,
    pub(crate) responder: Responder,
    pub(super) frame_bytes: usize,
    pub(super) inflater: Inflater,
}

impl InflatingSend {
    /// Returns the memory that the send holds after the next step.
    pub(crate) fn needed_bytes(&self) -> usize {
        self.frame_bytes + self.inflater.inflated_bytes() + self.step_bytes()
    }

    pub(super) fn step_bytes(&self) -> usize {
        self.inflater.inflated_bytes().min(MAX_INFLATE_STEP_BYTES)
    }
}
