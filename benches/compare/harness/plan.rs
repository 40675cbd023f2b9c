//! How long to measure, and what.

use std::time::Duration;

/// Read from the environment variable `COMPARE`: words, in any order.
#[derive(Debug)]
pub(crate) struct Plan {
    quick: bool,
    /// Writes the tables to `BENCHMARKS.md`.
    pub(crate) writes: bool,
    sections: Vec<String>,
}

impl Plan {
    pub(crate) fn from_environment() -> Self {
        let words = std::env::var("COMPARE").unwrap_or_default();
        let separator = |c: char| c.is_whitespace() || c == ',';
        let words = words.split(separator).filter(|word| !word.is_empty());
        let mut plan = Self { quick: false, writes: false, sections: Vec::new() };
        for word in words {
            match word {
                "quick" => plan.quick = true,
                "write" => plan.writes = true,
                section => plan.sections.push(section.to_owned()),
            }
        }
        plan
    }

    pub(crate) fn includes(&self, section: &str) -> bool {
        self.sections.is_empty()
            || self.sections.iter().any(|chosen| chosen.split(':').next() == Some(section))
    }

    /// A word such as `recovery:two_keys` selects one load of a section.
    pub(crate) fn includes_part(&self, section: &str, load: &str) -> bool {
        let part = format!("{section}:{}", load.replace(' ', "_"));
        self.sections.is_empty()
            || self.sections.iter().any(|chosen| [section, &part].contains(&chosen.as_str()))
    }

    /// `full` rounds, or three in a quick run.
    pub(crate) fn rounds(&self, full: usize) -> usize {
        if self.quick { full.min(3) } else { full }
    }

    /// `full`, or a third of it in a quick run.
    pub(crate) fn span(&self, full: Duration) -> Duration {
        if self.quick { full / 3 } else { full }
    }

    /// `full` samples, or a quarter of them in a quick run.
    pub(crate) fn samples(&self, full: usize) -> usize {
        if self.quick { full.div_ceil(4) } else { full }
    }
}
