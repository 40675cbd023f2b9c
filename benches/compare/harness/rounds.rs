//! Runs contenders in turn. Each round starts with another one.

use std::future::Future;
use std::pin::Pin;

/// One contender, and its samples so far.
pub(crate) struct Contender<'a, T> {
    pub(crate) name: &'static str,
    run: Box<dyn Fn() -> Pin<Box<dyn Future<Output = T> + 'a>> + 'a>,
    pub(crate) samples: Vec<T>,
}

impl<'a, T> Contender<'a, T> {
    pub(crate) fn new<F>(name: &'static str, run: impl Fn() -> F + 'a) -> Self
    where
        F: Future<Output = T> + 'a,
    {
        Self { name, run: Box::new(move || Box::pin(run())), samples: Vec::new() }
    }

    /// `value` in each round.
    pub(crate) fn each(&self, value: impl Fn(&T) -> f64) -> Vec<f64> {
        self.samples.iter().map(value).collect()
    }

    /// The median of `value` over the rounds.
    pub(crate) fn median(&self, value: impl Fn(&T) -> f64) -> f64 {
        median(self.each(value))
    }
}

/// Runs each contender once, as a warm-up.
pub(crate) async fn warm_up<T>(contenders: &[Contender<'_, T>]) {
    for contender in contenders {
        (contender.run)().await;
    }
}

/// Runs each contender `rounds` times, in turn.
pub(crate) async fn interleave<T>(contenders: &mut [Contender<'_, T>], rounds: usize) {
    for round in 0..rounds {
        for turn in 0..contenders.len() {
            let index = (round + turn) % contenders.len();
            let sample = (contenders[index].run)().await;
            contenders[index].samples.push(sample);
        }
    }
}

pub(crate) fn median(values: Vec<f64>) -> f64 {
    quantile(values, 0.5)
}

/// By the nearest rank. `NaN` without values.
pub(crate) fn quantile(mut values: Vec<f64>, share: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    let rank = (values.len() as f64 * share).ceil() as usize;
    values.get(rank.clamp(1, values.len().max(1)) - 1).copied().unwrap_or(f64::NAN)
}
