//! Parses a Prometheus scrape.

use std::collections::{BTreeMap, BTreeSet};

/// One line of a scrape: a name, its labels, its value.
#[derive(Clone, Debug, PartialEq)]
struct Sample {
    name: String,
    labels: BTreeMap<String, String>,
    value: f64,
}

/// All samples of one scrape.
#[derive(Clone, Debug)]
pub struct Metrics(Vec<Sample>);

impl Metrics {
    /// Parses the text format.
    ///
    /// # Panics
    ///
    /// If a line is malformed.
    pub fn parse(text: &str) -> Self {
        let lines = text.lines().map(str::trim);
        let samples = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        Self(samples.map(parse_sample).collect())
    }

    /// The value of the only series with this name that has at least these labels.
    ///
    /// # Panics
    ///
    /// If no series or several series match.
    pub fn value(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let fitting: Vec<_> = self.fitting(name, labels).collect();
        match fitting[..] {
            [only] => only.value,
            _ => panic!("one series {name}{labels:?} expected, seen: {fitting:?}"),
        }
    }

    /// The sum of all series with this name that have at least these labels; 0 if there are none.
    pub fn sum(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        self.fitting(name, labels).map(|sample| sample.value).sum()
    }

    /// The series of this name that are not 0, as `label=value` lists, for messages.
    pub fn non_zero(&self, name: &str) -> Vec<String> {
        let non_zero = self.fitting(name, &[]).filter(|sample| sample.value != 0.0);
        non_zero.map(|sample| format!("{:?} {}", sample.labels, sample.value)).collect()
    }

    /// How many series the scrape has.
    pub fn series(&self) -> usize {
        let distinct: BTreeSet<_> = self.0.iter().map(|s| (&s.name, &s.labels)).collect();
        distinct.len()
    }

    fn fitting(&self, name: &str, labels: &[(&str, &str)]) -> impl Iterator<Item = &Sample> {
        self.0.iter().filter(move |sample| {
            sample.name == name
                && labels.iter().all(|(key, value)| sample.labels.get(*key).is_some_and(|has| has == value))
        })
    }
}

fn parse_sample(line: &str) -> Sample {
    let bad = || -> ! { panic!("not a line of a Prometheus scrape: {line:?}") };
    let name_end = line.find(['{', ' ']).unwrap_or_else(|| bad());
    let (name, mut rest) = line.split_at(name_end);
    let mut labels = BTreeMap::new();
    if let Some(inside) = rest.strip_prefix('{') {
        rest = inside;
        while !rest.starts_with('}') {
            let (label, after) = rest.split_once("=\"").unwrap_or_else(|| bad());
            let (value, after) = quoted(after).unwrap_or_else(|| bad());
            labels.insert(label.trim().to_owned(), value);
            rest = after.trim_prefix(',');
        }
        rest = &rest[1..];
    }
    let number = rest.split_whitespace().next().unwrap_or_else(|| bad());
    let value = number.parse().unwrap_or_else(|_| bad());
    Sample { name: name.to_owned(), labels, value }
}

/// A label value up to its closing quote, and what follows that.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => match letters.next()?.1 {
                'n' => value.push('\n'),
                other => value.push(other),
            },
            other => value.push(other),
        }
    }
    None
}
