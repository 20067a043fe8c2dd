//! Handlers for queue browsers.

use corriere_core::provider::ProviderError;
use corriere_core::quota::Resource;
use corriere_core::{Destination, Selector, SessionId};

use super::routing::check_physical;
use crate::machine::clients::{BrowseStep, Browser};
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::footprint;
use crate::machine::ids::ConsumerKey;
use crate::machine::paging::ScanWaiter;
use crate::machine::queue::SCAN_BUDGET;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;

impl Machine {
    pub(super) fn open_browser(
        &mut self,
        key: ConsumerKey,
        session: SessionId,
        destination: &Destination,
        selector: Option<Selector>,
    ) -> Result<(), ProviderError> {
        self.clients.check_unused(key)?;
        check_physical(destination, "browsed")?;
        if destination.is_topic() {
            return Err(invalid_destination(destination, "only queues can be browsed"));
        }
        if destination.is_temporary() {
            self.owned_temporary(key.0, destination)?;
            self.check_temporary_browsers(destination)?;
        }
        let charge =
            self.clients.charge(key.0, Resource::Consumers, footprint::of_selector(selector.as_ref()))?;
        let queue = self.destinations.find_queue(destination);
        self.clients.add_browser(key, Browser::new(key.1, session, queue, selector, charge))?;
        match queue {
            Some(_) => self.poll_browser(key),
            None => self.context.effects().browse_ends.push(key),
        }
        Ok(())
    }

    /// Dispatches messages to a browser. Stops at the end of the queue, when credit runs out, or when a
    /// message must be paged in.
    pub(super) fn poll_browser(&mut self, key: ConsumerKey) {
        let (mut skips, now) = (SCAN_BUDGET, self.context.wall());
        while let Some(browser) = self.clients.browser_mut(key).expected()
            && let Some(queue) = browser.queue()
        {
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::Serve(key));
            }
            let Some(step) = browser.poll(self.destinations.backlog(queue), self.context.budget(), now)
            else {
                return;
            };
            match step {
                BrowseStep::Deliver(dispatch) => self.clients.push_delivery(key.0, dispatch),
                BrowseStep::Load(loads) => {
                    for (id, at) in loads {
                        self.pager.load_for_browser(id, at, key);
                    }
                }
                BrowseStep::Skip if skips == 0 => return self.tasks.push(Task::Serve(key)),
                BrowseStep::Skip => skips -= 1,
                BrowseStep::Scan(at) => return self.scan_page(at, Some(ScanWaiter::Browser(key))),
                BrowseStep::End => self.context.effects().browse_ends.push(key),
            }
        }
    }
}
