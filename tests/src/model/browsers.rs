//! Models queue browsers. A browser sees a snapshot of the queue, in queue order. Messages removed
//! after the snapshot are skipped.

use corriere_broker::machine::{ConnectionKey, Effects, RequestId};
use corriere_core::provider::Dispatch;
use corriere_core::{Destination, SubscriptionId};

use super::effects::check_dead_letter;
use super::entry::{Entry, QueueKey, SubscriptionKey, id_of};
use super::session::Session;
use super::{CheckResult, ExpectedResponse, Model, Violation, violation};

/// An open queue browser.
#[derive(Clone, Debug)]
pub struct Browser {
    /// The browser's subscription key.
    pub key: SubscriptionKey,
    /// The session that owns the browser.
    pub session: Session,
    queue: Destination,
    /// The position of the newest message when the browser was opened. Later messages are not
    /// browsed.
    end: u64,
    /// The queue position of the last browsed message, as `(priority band, enqueue order)`.
    last_position: Option<(u8, u64)>,
    granted: u64,
    draining: u64,
    delivered: u64,
    /// Whether the browser was opened by the input that is currently being checked.
    is_new: bool,
    /// Whether the end-of-browse marker was sent.
    has_ended: bool,
}

impl Browser {
    /// Returns whether the queued message `entry` is still to be delivered to this browser.
    fn is_remaining(&self, entry: &Entry) -> bool {
        entry.queue_key == QueueKey::Queue(self.queue.clone())
            && entry.position.1 <= self.end
            && self
                .last_position
                .is_none_or(|browsed| browsed < entry.position)
            && !entry.is_quarantined
    }
}

/// The queue entries that a browser may be shown during one state machine step.
///
/// `certain` holds the entries that were in the queue for the whole step. `possible` holds those
/// entries plus any that were added or removed during the step.
struct Candidates<'a> {
    certain: Vec<&'a Entry>,
    possible: Vec<&'a Entry>,
}

impl Model {
    /// Returns the open browsers.
    #[must_use]
    pub fn browsers(&self) -> &[Browser] {
        &self.browsers
    }

    /// Returns three coverage counters:
    /// - messages browsed
    /// - messages browsed while unavailable to consumers
    /// - browsers that reached the end of their queue
    #[must_use]
    pub fn browse_coverage(&self) -> [u64; 3] {
        self.browse_coverage
    }

    pub(super) fn open_browser(
        &mut self,
        session: Session,
        subscription: SubscriptionId,
        queue: &Destination,
    ) -> ExpectedResponse {
        if queue.is_topic() || !self.may_consume(session.connection, queue) {
            return ExpectedResponse::InvalidDestination;
        }
        if !self.sessions.contains(&session) {
            return ExpectedResponse::NotFound;
        }
        self.browsers.push(Browser {
            key: (session.connection, subscription),
            session,
            queue: queue.clone(),
            end: self.positions,
            last_position: None,
            granted: 0,
            draining: 0,
            delivered: 0,
            is_new: true,
            has_ended: false,
        });
        ExpectedResponse::Done
    }

    pub(super) fn browser_mut(
        &mut self,
        connection: ConnectionKey,
        subscription: SubscriptionId,
    ) -> Option<&mut Browser> {
        self.browsers
            .iter_mut()
            .find(|browser| browser.key == (connection, subscription))
    }

    pub(super) fn grant_to_browser(
        &mut self,
        connection: ConnectionKey,
        subscription: SubscriptionId,
        credit: u32,
    ) -> Option<ExpectedResponse> {
        self.browser_mut(connection, subscription)?.granted += u64::from(credit);
        Some(ExpectedResponse::Done)
    }

    /// Starts a drain request for a browser. The request completes when the browser runs out of
    /// credit or messages. Returns `false` if the browser does not exist.
    pub(super) fn drain_browser(
        &mut self,
        connection: ConnectionKey,
        subscription: SubscriptionId,
        request_id: RequestId,
    ) -> bool {
        let Some(browser) = self.browser_mut(connection, subscription) else {
            return false;
        };
        browser.draining = browser.granted;
        self.browser_drains
            .push((request_id, (connection, subscription)));
        self.requests.expect_after_loads(connection, request_id);
        true
    }

    /// Revokes the browser's unused credit when its drain request completes.
    pub(super) fn complete_browser_drain(&mut self, request_id: RequestId) {
        let Some(index) = self
            .browser_drains
            .iter()
            .position(|(drain, _)| *drain == request_id)
        else {
            return;
        };
        let (_, (connection, subscription)) = self.browser_drains.remove(index);
        if let Some(browser) = self.browser_mut(connection, subscription) {
            browser.granted -= std::mem::take(&mut browser.draining);
        }
    }

    /// Checks the messages that the broker dispatched to browsers in this step.
    ///
    /// A single step can show a message to a browser and then remove it from the queue. `before`
    /// therefore holds a snapshot of the model's entries, taken right after the step's input was
    /// applied.
    pub(super) fn check_browsers(&mut self, effects: &Effects, before: &[Entry]) -> CheckResult {
        let mut browsers = std::mem::take(&mut self.browsers);
        let mut result = Ok(());
        for browser in &mut browsers {
            let browsed = effects
                .deliveries
                .iter()
                .filter(|(connection, _)| *connection == browser.key.0);
            let browsed = browsed.flat_map(|(_, batch)| batch);
            let browsed: Vec<_> = browsed
                .filter(|dispatch| dispatch.subscription == browser.key.1)
                .collect();
            let ends = effects
                .browse_ends
                .iter()
                .filter(|key| **key == browser.key)
                .count();
            result = result.and_then(|()| self.check_browser(browser, &browsed, ends, before));
        }
        self.browsers = browsers;
        result
    }

    fn check_browser(
        &mut self,
        browser: &mut Browser,
        browsed: &[&Dispatch],
        ends: usize,
        before: &[Entry],
    ) -> CheckResult {
        if browser.has_ended && (ends > 0 || !browsed.is_empty()) {
            violation!("{browser:?} received more after end of browse: {browsed:?}");
        }
        for dispatch in browsed {
            let position = self.check_browsed(browser, dispatch, before)?;
            browser.last_position = Some(position);
            browser.granted -= 1;
            browser.draining = browser.draining.saturating_sub(1);
            browser.delivered += 1;
            self.browse_coverage[0] += 1;
        }

        let Candidates { certain, possible } = self.candidates(browser, before);
        let is_new = std::mem::take(&mut browser.is_new);
        if ends > 0 {
            if let Some(entry) = certain.first() {
                violation!("{browser:?} received end of browse before {}", entry.id());
            }
            browser.has_ended = true;
            self.browse_coverage[2] += 1;
        } else if !browser.has_ended && possible.is_empty() && (is_new || !browsed.is_empty()) {
            violation!("{browser:?} browsed all messages but received no end of browse");
        } else if !browser.has_ended && browser.granted > 0 && self.loading.is_empty() {
            violation!("{browser:?} has credit but received neither a message nor end of browse");
        }
        Ok(())
    }

    fn check_browsed(
        &mut self,
        browser: &Browser,
        dispatch: &Dispatch,
        before: &[Entry],
    ) -> Result<(u8, u64), Violation> {
        let name = format!("{} browsed by {:?}", id_of(&dispatch.message), browser.key);
        if browser.granted == 0 {
            violation!("{name} exceeds the browser's credit");
        }
        if dispatch.number != browser.delivered + 1 || dispatch.epoch != 0 {
            violation!(
                "{name}: unexpected {dispatch:?} after delivery {}",
                browser.delivered
            );
        }

        let Candidates { certain, possible } = self.candidates(browser, before);
        let is_match = |entry: &&&Entry| entry.id() == id_of(&dispatch.message);
        let Some(entry) = possible.iter().find(is_match) else {
            violation!("{name} does not exist or is outside the browse range");
        };

        if let Some(skipped) = certain
            .first()
            .filter(|skipped| skipped.position < entry.position)
        {
            violation!("{name} overtook {}", skipped.id());
        }

        if dispatch.delivery_count != entry.delivery_count() {
            violation!(
                "{name} has delivery count {}, expected {}",
                dispatch.delivery_count,
                entry.delivery_count()
            );
        }

        match &entry.dead_letter {
            Some(dead_letter) => check_dead_letter(&dispatch.message, dead_letter)?,
            None if dispatch.message != entry.message => violation!("{name} was modified"),
            None => {}
        }

        let (position, is_available) = (
            entry.position,
            entry.is_queued() && !entry.is_delayed(self.now),
        );
        self.browse_coverage[1] += u64::from(!is_available);
        Ok(position)
    }

    /// Returns the entries that `browser` has not yet visited, in queue order. `before` holds the
    /// entries from before the current step. An entry that was added or removed during the step is
    /// only a `possible` candidate.
    fn candidates<'a>(&'a self, browser: &Browser, before: &'a [Entry]) -> Candidates<'a> {
        let wanted = |entry: &&Entry| browser.is_remaining(entry);
        let contains = |entries: &[Entry], entry: &Entry| {
            entries.iter().any(|other| {
                other.position == entry.position
                    && other.queue_key == entry.queue_key
                    && !other.is_quarantined
            })
        };
        let mut possible: Vec<_> = self.entries.iter().filter(wanted).collect();
        let removed = before
            .iter()
            .filter(wanted)
            .filter(|entry| !contains(&self.entries, entry));
        let mut certain: Vec<_> = possible
            .iter()
            .copied()
            .filter(|entry| contains(before, entry))
            .collect();
        possible.extend(removed);
        possible.sort_by_key(|entry| entry.position);
        certain.sort_by_key(|entry| entry.position);
        Candidates { certain, possible }
    }
}
