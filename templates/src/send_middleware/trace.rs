//! The middleware that traces sends.

use super::{Outgoing, SendMiddleware, SendRejection};
use crate::telemetry;

/// Starts the span of a send, and writes its trace context to the message.
pub(super) struct Trace;

impl SendMiddleware for Trace {
    #[inline]
    fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection> {
        outgoing.span = telemetry::send_span(outgoing.destination);
        #[cfg(feature = "opentelemetry")]
        if !outgoing.span.is_disabled() {
            telemetry::propagation::inject(&outgoing.span, outgoing.message);
        }
        Ok(())
    }
}
