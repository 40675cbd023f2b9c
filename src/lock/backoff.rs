//! Exponential backoff with jitter. The base delay doubles after each attempt, up to a maximum. The
//! actual delay is chosen at random between 10 % and 100 % of the base delay.
//!
//! Jitter keeps waiters from retrying in lockstep, so they need fewer attempts; see "Exponential
//! Backoff and Jitter", M. Brooker, AWS Architecture Blog, 2015.

use std::time::Duration;

/// An endless sequence of exponentially growing retry delays, with jitter and an upper bound. The
/// caller decides when to give up.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    base: Duration,
    longest: Duration,
    random: fastrand::Rng,
}

impl Backoff {
    pub(crate) fn new(initial: Duration, longest: Duration, seed: u64) -> Self {
        Self { base: initial, longest, random: fastrand::Rng::with_seed(seed) }
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        let base = self.base;
        self.base = base.saturating_mul(2).min(self.longest);
        base.mul_f64(0.1 + 0.9 * self.random.f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn backoff_delay_doubles_up_to_its_maximum() {
        let mut backoff = Backoff::new(ms(50), ms(500), 7);
        for base in [50, 100, 200, 400, 500, 500, 500] {
            let delay = backoff.next_delay();
            assert!(delay >= ms(base) / 10 && delay <= ms(base), "{delay:?} for a base of {base} ms");
        }
    }

    #[test]
    fn waiters_with_different_seeds_pause_for_different_times() {
        let mut firsts: Vec<_> =
            (0..200).map(|seed| Backoff::new(ms(50), ms(500), seed).next_delay()).collect();
        firsts.sort();
        let densest = firsts.windows(20).map(|w| w[19] - w[0]).min().expect("200 delays");
        assert!(densest > ms(1), "20 of 200 waiters within {densest:?}");
    }
}
