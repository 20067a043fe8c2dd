//! Checks that a listener begins no call once it is paused or stopped.

use corriere::listener_container::HoldReason;

use super::touch::SETTLING_MILLIS;
use super::{Checker, Rule};
use crate::service_suite::history::{Call, Event, Incident, Moment};

impl Checker<'_> {
    pub(super) fn check_pauses(&mut self) {
        let history = self.history;
        for call in &history.calls {
            let is_late = |it: &Incident| call.began.millis > it.began.millis + SETTLING_MILLIS;
            let forbids = |incident: &&Incident| match incident.event {
                Event::Stop => is_late(incident),
                Event::Pause if incident.is_open_at(call.began) => {
                    is_late(incident) || !self.may_race(call, incident)
                }
                _ => false,
            };

            let mut incidents = history.incidents.iter().filter(|it| it.hits(call.instance));
            if let Some(Incident { event, began, .. }) = incidents.find(forbids) {
                let description = format!(
                    "jobs {:?} began despite the {event:?} in line {}",
                    call.jobs, began.line
                );
                self.report(Rule::Pause, call.began, &description);
            }
        }
    }

    /// Each worker may have taken one job just before its instance learned of the pause.
    fn may_race(&self, call: &Call, pause: &Incident) -> bool {
        let Some(known) = self.learned_of(pause, call.instance) else {
            return true;
        };
        let lines = known.line..=call.began.line;
        let calls = self
            .history
            .calls_on(call.instance)
            .filter(|it| lines.contains(&it.began.line));
        lines.is_empty()
            || (calls.count() <= self.scenario.workers()
                && self.history.sent_at[&call.jobs[0]] <= known.millis)
    }

    /// A pause of all instances does not wait for a slow one, so only its own report is proof.
    fn learned_of(&self, pause: &Incident, instance: u32) -> Option<Moment> {
        if pause.instance.is_some() {
            return Some(pause.began);
        }
        let mut reports = self
            .history
            .reports_of(instance)
            .iter()
            .filter(|it| pause.is_open_at(it.at));
        reports
            .find(|it| it.health.hold == Some(HoldReason::Paused))
            .map(|it| it.at)
    }
}
