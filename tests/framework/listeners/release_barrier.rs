//! A test provider for `gathering://NAME` URLs that acts as a barrier for redelivery requests.
//!
//! The provider withholds its responses to redelivery requests until six of them are pending. Tests
//! use it to check that the requests are sent concurrently.

use std::sync::Mutex;

use corriere_core::provider::{
    AckKind, Command, Confirmation, Confirmer, ProviderConnection, ProviderScheme, Receipt,
};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

const BARRIER_SIZE: usize = 6;

inventory::submit! {
    ProviderScheme { scheme: "gathering", open: |name| intercepted_provider(name, ReleaseBarrier::default) }
}

#[derive(Debug, Default)]
struct ReleaseBarrier {
    waiting: Mutex<Vec<Confirmer>>,
}

impl Interceptor for ReleaseBarrier {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        let is_release = matches!(&command, Command::Acknowledge(ack) if matches!(ack.kind, AckKind::Redelivered { .. }));
        let receipt = broker.submit(command);
        if !is_release {
            return receipt;
        }
        let (confirmer, deferred) = Receipt::pending();
        let mut waiting = self.waiting.lock().unwrap();
        waiting.push(confirmer);
        if waiting.len() == BARRIER_SIZE {
            waiting
                .drain(..)
                .for_each(|confirmer| confirmer.confirm(Ok(Confirmation::Done)));
        }
        deferred
    }
}
