//! Work that takes part in the outcome of a delivery.

use corriere::listener::{FromDelivery, Invocation};
use corriere::listener_container::DeliveryOutcome;
use corriere::middleware::async_trait;
use corriere::prelude::*;
use corriere_container::internal::InvocationParticipantInternals;
use corriere_container::listener::{FailedDelivery, Participant};
use corriere_container::settlement::Custody;

use crate::listeners::support::Fixture;

/// Panics in whatever it is asked to do for a first delivery.
#[derive(Debug)]
struct Fragile;

#[async_trait]
impl Participant for Fragile {
    async fn commit(&mut self, invocation: &Invocation) -> Result<(), ListenerError> {
        assert!(invocation.delivery().delivery_count() > 1, "in the commit");
        Ok(())
    }

    async fn take_over(&mut self, _: &Invocation, _: FailedDelivery<'_>) -> Custody {
        panic!("in the takeover")
    }
}

impl FromDelivery for Fragile {
    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        invocation.join(Self);
        Ok(Self)
    }
}

#[tokio::test]
async fn panic_in_a_participant_is_a_failure_of_its_message() {
    for (text, failure) in [("succeeds", "in the commit"), ("fails", "in the handler")] {
        let fixture = Fixture::new().await;
        let listener = ListenerDef::new(
            "fragile",
            async |text: String, delivery: Delivery, _: Fragile| {
                if text == "fails" && delivery.delivery_count() == 1 {
                    return Err(ListenerError::redeliver("in the handler"));
                }
                Ok(())
            },
        );
        let _container = fixture.start(listener.queue("a")).await;
        fixture.send("a", text).await;
        let first = fixture.reports.wait_for(1).await.remove(0);
        assert!(
            first
                .failure
                .as_ref()
                .is_some_and(|it| it.contains(failure)),
            "{first:?}"
        );
        assert_eq!(first.panicked, text == "succeeds");
        fixture.advance_until_reports(2).await;
        assert_eq!(
            fixture.reports.outcomes(),
            [DeliveryOutcome::Redelivered, DeliveryOutcome::Settled]
        );
    }
}
