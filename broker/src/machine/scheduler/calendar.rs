//! Computes the delivery times of a schedule.

use std::time::Duration;

use corriere_core::internal::MessageErrorInternals;
use corriere_core::message::DELIVERY_TIME;
use corriere_core::schedule::{CRON, DELAY};
use corriere_core::{MessageError, Schedule, Timestamp};
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{CronComponent, CronPattern, Weekday};
use jiff::tz::TimeZone;

/// The start of the year 5000. Later delivery times are rejected, as their unit is probably wrong.
const LATEST: Timestamp = Timestamp(95_617_584_000_000);
/// How far the clock may be set back without repeating the slots of a cron expression, as in Vixie
/// cron.
const MAX_CRON_SET_BACK: Duration = Duration::from_hours(3);
const MAX_CRON_BYTES: usize = 512;
/// How far ahead to search for a matching time. The rarest date, 29 February on a given weekday,
/// recurs within 40 years.
const SEARCH_YEARS: i16 = 40;

/// Looks up `UTC`, `system` or a name in the IANA time zone database.
pub(crate) fn time_zone(name: &str) -> Result<TimeZone, jiff::Error> {
    match name {
        "UTC" => Ok(TimeZone::UTC),
        "system" => TimeZone::try_system(),
        name => TimeZone::get(name),
    }
}

#[derive(Debug)]
pub(super) struct Calendar {
    zone: TimeZone,
}

impl Calendar {
    /// Creates a calendar for a time zone that `BrokerConfig::validate` has accepted.
    pub(super) fn new(zone: &str) -> Self {
        Self {
            zone: time_zone(zone).unwrap_or(TimeZone::UTC),
        }
    }

    /// Returns the time of the first delivery of a message that arrives at `now`.
    pub(super) fn first(
        &self,
        schedule: &Schedule,
        now: Timestamp,
    ) -> Result<Timestamp, MessageError> {
        let mut start = schedule.start.map_or(now, |start| start.max(now));
        if let Some(cron) = &schedule.cron {
            start = self
                .slot_after(cron, start)
                .map_err(|reason| MessageError::property_value(CRON, reason))?;
        }
        let due = start.saturating_add(schedule.delay.unwrap_or_default());
        if due >= LATEST {
            let name = if start >= LATEST {
                DELIVERY_TIME
            } else {
                DELAY
            };
            return Err(MessageError::property_value(
                name,
                "the time is after the year 4999; the unit is milliseconds",
            ));
        }
        Ok(due)
    }

    /// Returns the time of the next delivery, or `None` if the schedule has ended. The current
    /// delivery takes place at `now` and was due at `due`. `count` is the number of deliveries so
    /// far, including the current one.
    ///
    /// Delivery times that have already passed are skipped, so broker downtime never causes a burst
    /// of deliveries.
    pub(super) fn next(
        &self,
        schedule: &Schedule,
        count: u64,
        due: Timestamp,
        now: Timestamp,
    ) -> Option<Timestamp> {
        if schedule.repeats == Schedule::FOREVER
            || !count.is_multiple_of(u64::from(schedule.repeats) + 1)
        {
            let late = now
                .since(due)
                .as_millis()
                .checked_rem(schedule.period.as_millis())
                .unwrap_or(0);
            return Some(
                now.saturating_add(schedule.period - Duration::from_millis(late as u64))
                    .min(LATEST),
            );
        }
        let delay = schedule.delay.unwrap_or_default();
        let after = Timestamp(now.0.saturating_sub(delay.as_millis() as u64));
        Some(
            self.slot_after(schedule.cron.as_ref()?, after)
                .ok()?
                .saturating_add(delay),
        )
    }

    /// Returns the new time of a delivery that was planned for `due` before the clock was set back
    /// to `now`. A recurring schedule would otherwise pause until the clock has caught up. `count`
    /// is the number of deliveries so far.
    pub(super) fn after_set_back(
        &self,
        schedule: &Schedule,
        count: u64,
        due: Timestamp,
        now: Timestamp,
    ) -> Timestamp {
        if count == 0 {
            return due;
        }
        let next_from = |time| self.next(schedule, count, time, time).unwrap_or(due);
        // This includes the repetitions within a slot, because the next slot is computed from the
        // last of them.
        let has_slots = schedule.cron.is_some() && schedule.repeats != Schedule::FOREVER;
        if has_slots && due <= next_from(now.saturating_add(MAX_CRON_SET_BACK)) {
            return due;
        }
        due.min(next_from(now))
    }

    fn slot_after(&self, expression: &str, time: Timestamp) -> Result<Timestamp, String> {
        if expression.len() > MAX_CRON_BYTES || !expression.is_ascii() {
            return Err(format!(
                "expected at most {MAX_CRON_BYTES} ASCII characters"
            ));
        }

        // ActiveMQ accepts `0/5` for `*/5`.
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .sloppy_ranges(true);
        // Each time in a list or a range fires once when daylight saving skips or repeats it.
        let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard);
        let cron = parser.build().parse(expression);
        let mut cron = cron.map_err(|error| {
            format!("the value is not a valid five-field cron expression: {error}")
        })?;
        let start = jiff::Timestamp::from_second((time.0 / 1_000) as i64).ok();
        let never = || "the cron expression never matches".to_owned();

        // Left alone, croner searches day by day until the year 5000 before it gives up.
        if !matches_any_date(&cron.pattern) {
            return Err(never());
        }
        let start = start
            .ok_or_else(never)?
            .to_zoned_datetime(self.zone.clone());
        cron.pattern.years = years_from(start.year()).ok_or_else(never)?;
        let slot = cron
            .find_next_occurrence(&start, false)
            .map_err(|_| never())?;
        Ok(Timestamp(slot.timestamp().as_millisecond() as u64))
    }
}

/// Returns whether the day and month fields can match. Every day of a leap year and of a common
/// year falls on every weekday at some time.
fn matches_any_date(pattern: &CronPattern) -> bool {
    use Weekday::{Friday, Monday, Saturday, Sunday, Thursday, Tuesday, Wednesday};
    let months = (1..=12).map(|month| (2000, month)).chain([(2001, 2)]);
    months
        .filter(|(_, month)| pattern.month_match(*month).unwrap_or(false))
        .any(|(year, month)| {
            (1..=31).any(|day| {
                let weekdays = [
                    Sunday, Monday, Tuesday, Wednesday, Thursday, Friday, Saturday,
                ];
                weekdays.into_iter().any(|weekday| {
                    pattern
                        .day_match(year, month, day, weekday)
                        .unwrap_or(false)
                })
            })
        })
}

/// Returns a year field that ends the search after `SEARCH_YEARS`, for times that daylight saving
/// always skips.
fn years_from(first: i16) -> Option<CronComponent> {
    const LAST_YEAR: u16 = 5_000;
    let mut years = CronComponent::new(1, LAST_YEAR, 0, 0);
    let last = (first + SEARCH_YEARS).min(LAST_YEAR.cast_signed());
    years.parse(&format!("{first}-{last}")).ok()?;
    Some(years)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first `count` delivery times after `start`, formatted as `DDTHH:MM:SS` in UTC.
    fn deliveries(schedule: &Schedule, start: &str, count: usize) -> Vec<String> {
        // These are the rules of Europe/Berlin. The test machine may have no time zone database.
        let calendar = Calendar {
            zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
        };
        let start = Timestamp(start.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64);
        let first = (1, calendar.first(schedule, start).unwrap());
        let times = std::iter::successors(Some(first), |&(n, due)| {
            Some((n + 1, calendar.next(schedule, n, due, due)?))
        });
        let format = |time: Timestamp| {
            jiff::Timestamp::from_millisecond(time.0 as i64)
                .unwrap()
                .to_string()
        };
        times
            .take(count)
            .map(|(_, time)| format(time)[8..19].to_owned())
            .collect()
    }

    #[test]
    fn cron_fires_once_per_occurrence_across_daylight_saving_changes() {
        let daily = Schedule::cron("30 2 * * *");
        assert_eq!(
            deliveries(&daily, "2026-03-28T12:00Z", 2),
            ["29T01:00:00", "30T00:30:00"]
        );
        assert_eq!(
            deliveries(&daily, "2026-10-24T12:00Z", 2),
            ["25T00:30:00", "26T01:30:00"]
        );
        let twice = Schedule::cron("30 2,14 * * *");
        assert_eq!(
            deliveries(&twice, "2026-03-28T20:00Z", 2),
            ["29T01:00:00", "29T12:30:00"]
        );
        assert_eq!(
            deliveries(&twice, "2026-10-24T20:00Z", 2),
            ["25T00:30:00", "25T13:30:00"]
        );
        let quarters: Vec<_> = (0..9)
            .map(|n| format!("25T{:02}:{:02}:00", n / 4, n % 4 * 15))
            .collect();
        assert_eq!(
            deliveries(
                &Schedule::cron("0,15,30,45 * * * *"),
                "2026-10-24T23:59Z",
                9
            ),
            quarters
        );
    }

    #[test]
    fn impossible_dates_are_recognised_without_a_search_and_the_rarest_date_is_found() {
        let is_possible =
            |text: &str| matches_any_date(&text.parse::<croner::Cron>().unwrap().pattern);
        for never in [
            "* * 31 2,4,6,9,11 *",
            "* * 30 2 *",
            "* * 1 * +1#5",
            "* * 30W 2 *",
        ] {
            assert!(!is_possible(never), "{never}");
        }
        assert!(is_possible("* * 28 2 +1L") && is_possible("* * 22 2 +1#4"));
        let utc = Calendar::new("UTC");
        let at = |text: &str| {
            Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64)
        };
        assert_eq!(
            utc.slot_after("0 0 29 2 +MON", at("2072-03-01T00:00Z")),
            Ok(at("2112-02-29T00:00Z"))
        );
    }

    #[test]
    fn search_for_a_time_that_daylight_saving_skips_ends_after_40_years() {
        let years = years_from(2026).unwrap().values();
        assert_eq!((years.first(), years.last()), (Some(&2026), Some(&2066)));
        let berlin = Calendar {
            zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
        };
        assert!(
            berlin
                .slot_after("* 2 * 3 0L", Timestamp(0))
                .unwrap_err()
                .contains("never matches")
        );
    }

    #[test]
    fn delay_and_repeats_apply_to_each_cron_occurrence() {
        let mut schedule = Schedule::cron("0/1 * * * *").repeat(2, Duration::from_secs(5));
        schedule.delay = Some(Duration::from_secs(70));
        assert_eq!(
            deliveries(&schedule, "2026-01-01T00:00:00.5Z", 5),
            [
                "01T00:02:10",
                "01T00:02:15",
                "01T00:02:20",
                "01T00:03:10",
                "01T00:03:15"
            ]
        );
    }
}
