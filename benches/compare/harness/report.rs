//! Prints tables and figures, and writes them to `BENCHMARKS.md`.

use super::rounds::{median, quantile};

/// What was measured, in order.
#[derive(Debug)]
pub(crate) struct Report {
    writes: bool,
    figures: Vec<Vec<String>>,
}

impl Report {
    /// With `writes`, tables are also written to `BENCHMARKS.md`.
    pub(crate) fn new(writes: bool) -> Self {
        Self { writes, figures: Vec::new() }
    }

    pub(crate) fn figure(&mut self, name: impl Into<String>, value: f64) {
        self.figures.push(vec![name.into(), short(value)]);
    }

    /// Prints a table. With `writes`, also updates it in `BENCHMARKS.md`, if that page shows it.
    pub(crate) fn table(&mut self, name: &str, head: Vec<String>, rows: Vec<Vec<String>>) {
        let rule = vec!["---".to_owned(); head.len()];
        let lines = [head, rule].into_iter().chain(rows).map(|cells| format!("|{}|\n", cells.join("|")));
        let table = lines.collect::<String>();
        println!("\n{table}");
        if self.writes {
            write(name, &table);
        }
    }

    /// Prints the single figures of all sections.
    pub(crate) fn results(mut self) {
        let figures = std::mem::take(&mut self.figures);
        self.table("results", ["figure", "measured"].map(str::to_owned).into(), figures);
    }
}

/// Replaces a table of `BENCHMARKS.md`, which is between `<!-- name -->` and `<!-- end -->`.
fn write(name: &str, table: &str) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../BENCHMARKS.md");
    let mut text = std::fs::read_to_string(path).expect("the document is readable");
    let mark = format!("<!-- {name} -->\n");
    let Some(marked_at) = text.find(&mark) else {
        return println!("not written: BENCHMARKS.md does not show the table `{name}`");
    };
    let start = marked_at + mark.len();
    let length = text[start..].find("<!-- end -->").expect("the place ends");
    text.replace_range(start..start + length, table);
    std::fs::write(path, text).expect("the document is writable");
}

/// The median of the ratios of single rounds, and the range of their middle half.
pub(crate) fn ratio(ours: &[f64], theirs: &[f64]) -> String {
    let rounds: Vec<_> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
    let [low, high] = [0.25, 0.75].map(|share| quantile(rounds.clone(), share));
    format!("{:.2} ({low:.2}–{high:.2})", median(rounds))
}

pub(crate) fn short(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 100.0 || magnitude == 0.0 => format!("{value:.0}"),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}
