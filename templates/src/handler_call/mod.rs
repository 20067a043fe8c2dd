//! What a send knows about the handler call that makes it.

mod inputs;
mod outputs;

pub use self::inputs::{Inputs, with_current_input};
pub(crate) use self::outputs::PendingOutput;
pub use self::outputs::{Certainty, Outputs, SendsGuard, SentMessage, SentMessages};
