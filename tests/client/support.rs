//! Fixtures and helpers for the client tests.

use corriere_core::Consumer;

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::*;
pub(crate) use corriere_tests::log_capture::LogCapture as Log;

/// Returns the text of the next message, if one is available immediately.
pub(crate) async fn try_receive_text(consumer: &Consumer) -> Option<String> {
    or_timeout(consumer.receive_no_wait())
        .await
        .unwrap()
        .map(|delivery| text(&delivery).to_owned())
}
