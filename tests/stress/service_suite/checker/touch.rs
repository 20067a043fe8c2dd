//! Decides whether an event has touched a job. Only then can it excuse anything that happens to
//! that job.

use serde::Deserialize;

use crate::service_suite::history::{Call, Event, History, Incident, Moment};

/// The time that an outcome may need to reach the broker, and an instance to notice that it has
/// lost a message.
pub(super) const SETTLING_MILLIS: u64 = 10_000;
/// The time after an event in which leases lapse, connections return, and its last consequences
/// show.
pub(super) const RECOVERY_MILLIS: u64 = 60_000;

/// How close a job was to an event, from the closest to the most distant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) enum Exposure {
    /// The instance that the event hit was running the job, or had just done so.
    #[default]
    Running,
    /// The job had failed on that instance, and was waiting for its retry.
    Waiting,
    /// The job was not settled yet, so that instance may have prefetched it.
    Unsettled,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Touch {
    /// The event's line in the history.
    pub(crate) line: usize,
    pub(crate) event: Event,
    pub(crate) exposure: Exposure,
}

/// Something that has happened to a job, and that an event may explain.
pub(super) struct Observation<'a> {
    pub(super) at: Moment,
    /// The calls that took part in it.
    pub(super) calls: &'a [&'a Call],
    pub(super) sent_millis: u64,
    /// When the job was done. It is the time of the observation if the job was not done by then.
    pub(super) done_millis: u64,
}

impl Observation<'_> {
    /// Returns the events that have touched the job, the oldest first.
    pub(super) fn touches(&self, history: &History) -> Vec<Touch> {
        let touch = |incident: &Incident| {
            Some(Touch {
                line: incident.began.line,
                event: incident.event,
                exposure: self.exposure(incident)?,
            })
        };
        history.incidents.iter().filter_map(touch).collect()
    }

    fn exposure(&self, incident: &Incident) -> Option<Exposure> {
        let is_near = |from: u64, to: u64| {
            from <= incident.ended_millis + SETTLING_MILLIS
                && incident.began.millis <= to + SETTLING_MILLIS
        };
        let is_recent = incident.began.line <= self.at.line
            && self.at.millis <= incident.ended_millis + RECOVERY_MILLIS;
        if !is_recent || !is_near(self.sent_millis, self.done_millis) {
            return None;
        }

        let mut calls = self
            .calls
            .iter()
            .filter(|call| incident.hits(call.instance));
        if calls
            .clone()
            .any(|call| is_near(call.began.millis, call.ended_millis_or(self.at.millis)))
        {
            Some(Exposure::Running)
        } else if calls
            .any(|call| !call.has_succeeded() && call.has_ended_before(incident.began.line))
        {
            Some(Exposure::Waiting)
        } else {
            Some(Exposure::Unsettled)
        }
    }
}
