//! Estimates the distance to the store from the commands of scheduled jobs.

use std::time::Duration;

use crate::clock::Moment;

/// A measurement is kept for one to two such periods, so the estimate follows a store that has moved.
const SAMPLE_PERIOD: Duration = Duration::from_mins(1);

/// The smallest recent round trip. An average would grow with the jobs' own load, and let ever more
/// of them send commands to an overloaded store.
#[derive(Default)]
pub(super) struct RoundTrip {
    current: Option<Duration>,
    previous: Option<Duration>,
    period_ends: Moment,
}

impl RoundTrip {
    /// Adds a measurement, and returns the estimate.
    pub(super) fn add(&mut self, took: Duration) -> Duration {
        let current = *self.current.insert(self.current.map_or(took, |current| current.min(took)));
        self.previous.map_or(current, |previous| previous.min(current))
    }

    /// Forgets old measurements. Call this only while the jobs cause little load, so that each
    /// period has a measurement without it.
    pub(super) fn age(&mut self, now: Moment) {
        if now >= self.period_ends {
            (self.previous, self.period_ends) = (self.current.take(), now + SAMPLE_PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_estimate_falls_immediately_but_rises_only_after_two_minutes() {
        let mut round_trip = RoundTrip::default();
        let estimates = [(0, 70), (1, 5), (2, 70), (60, 70), (120, 80)].map(|(second, millis)| {
            round_trip.age(Moment::ORIGIN + Duration::from_secs(second));
            round_trip.add(Duration::from_millis(millis)).as_millis()
        });
        assert_eq!(estimates, [70, 5, 5, 5, 70]);
    }
}
