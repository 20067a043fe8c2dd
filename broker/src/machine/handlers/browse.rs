//! Handlers for queue browsers.

use crate::machine::clients::BrowseStep;
use crate::machine::errors::Expected;
use crate::machine::ids::ConsumerKey;
use crate::machine::paging::ScanWaiter;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;

impl Machine {
    /// Dispatches messages to a browser. Stops at the end of the queue, when credit runs out, or
    /// when a message must be paged in.
    pub(super) fn poll_browser(&mut self, key: ConsumerKey) {
        let (mut skips, now) = (self.context.limits().skips, self.context.wall());
        while let Some(browser) = self.clients.browser_mut(key).expected()
            && let Some(queue) = browser.queue()
        {
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::Serve(key));
            }
            let Some(step) =
                browser.poll(self.destinations.backlog(queue), self.context.budget(), now)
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
