//! Passes the messages of queue browsers to the client. A browser's *credit* is the number of
//! messages that the client has asked for, and limits how many are passed.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_core::provider::{Dispatch, Event, ProviderError};
use corriere_core::{Selector, SessionId, SubscriptionId};
use tokio::sync::Semaphore;

use crate::context::Context;
use crate::driver::Browser;

/// The session and the credit of each open browser.
///
/// The credit is a semaphore with one permit for each message that the client has asked for.
/// Closing the semaphore ends the browser's task.
#[derive(Default)]
pub(super) struct Browsers(HashMap<SubscriptionId, (SessionId, Arc<Semaphore>)>);

impl Browsers {
    pub(super) fn start(
        &mut self,
        context: &Arc<Context>,
        subscription: SubscriptionId,
        session: SessionId,
        browser: Box<dyn Browser>,
        selector: Option<Selector>,
    ) {
        let credit = Arc::new(Semaphore::new(0));
        self.0.insert(subscription, (session, Arc::clone(&credit)));
        let task = Task {
            context: Arc::clone(context),
            subscription,
            browser,
            selector,
            credit,
        };
        context.spawn(task.run());
    }

    pub(super) fn contains(&self, subscription: SubscriptionId) -> bool {
        self.0.contains_key(&subscription)
    }

    pub(super) fn grant(&self, subscription: SubscriptionId, messages: u32) {
        if let Some((_, credit)) = self.0.get(&subscription) {
            credit.add_permits(messages as usize);
        }
    }

    pub(super) fn close(&mut self, subscription: SubscriptionId) {
        if let Some((_, credit)) = self.0.remove(&subscription) {
            credit.close();
        }
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        for (_, (_, credit)) in self.0.extract_if(|_, (owner, _)| *owner == session) {
            credit.close();
        }
    }
}

struct Task {
    context: Arc<Context>,
    subscription: SubscriptionId,
    browser: Box<dyn Browser>,
    selector: Option<Selector>,
    credit: Arc<Semaphore>,
}

impl Task {
    async fn run(mut self) {
        if let Err(error) = self.deliver_all().await {
            self.context.observe(&error);
            self.context.notify(Event::SubscriptionEnded {
                subscription: self.subscription,
                error,
            });
        }
    }

    async fn deliver_all(&mut self) -> Result<(), ProviderError> {
        let subscription = self.subscription;
        let mut number = 0;
        while !self.credit.is_closed() {
            let page = self.browser.next_page().await?;
            if page.is_empty() {
                self.context.notify(Event::BrowseEnded { subscription });
                break;
            }

            for message in page {
                if self
                    .selector
                    .as_ref()
                    .is_some_and(|selector| !selector.matches(&message))
                {
                    continue;
                }
                let Ok(permit) = self.credit.acquire().await else {
                    return Ok(());
                };
                permit.forget();

                number += 1;
                let delivery_count = message.headers().delivery_count;
                let message = Arc::new(message);
                let is_last_attempt = false;
                self.context.deliver(vec![Dispatch {
                    subscription,
                    number,
                    epoch: 0,
                    message,
                    delivery_count,
                    is_last_attempt,
                }]);
            }
        }
        Ok(())
    }
}
