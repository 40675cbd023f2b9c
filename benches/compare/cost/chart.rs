//! Draws the results of the section `curve` as an SVG.

use plotters::coord::Shift;
use plotters::prelude::*;

const SIZE: (u32, u32) = (1080, 600);
const COLOURS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(150, 150, 150)];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
/// A number of tasks, and a sample for each name.
type Point = (usize, [Sample; 4]);

/// Acquisitions and releases of one contender.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    /// CPU time of this process for each lock, in µs.
    pub(crate) cpu: f64,
    /// The same of Redis.
    pub(crate) server_cpu: f64,
    /// From the start of the acquisition to the end of the release, in µs.
    pub(crate) p50: f64,
    pub(crate) p99: f64,
}

struct Panel {
    title: &'static str,
    value: fn(&Sample) -> f64,
    is_logarithmic: bool,
}

const PANELS: [Panel; 5] = [
    Panel { title: "locks per second", value: |sample| sample.per_second, is_logarithmic: false },
    Panel { title: "p50, µs", value: |sample| sample.p50, is_logarithmic: true },
    Panel { title: "p99, µs", value: |sample| sample.p99, is_logarithmic: true },
    Panel { title: "client's CPU time per lock, µs", value: |sample| sample.cpu, is_logarithmic: false },
    Panel {
        title: "Redis' CPU time per lock, µs", value: |sample| sample.server_cpu, is_logarithmic: false
    },
];

pub(crate) fn draw(names: &[&str; 4], points: &[Point]) -> String {
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
    root.fill(&WHITE).expect("drawn");
    let areas = root.split_evenly((2, 3));
    for (area, panel) in areas.iter().zip(&PANELS) {
        panel.draw(area, points);
    }
    for ((name, colour), y) in names.iter().zip(COLOURS).zip((70..).step_by(32)) {
        let line = PathElement::new([(80, y), (120, y)], colour.stroke_width(3));
        areas[PANELS.len()].draw(&line).expect("drawn");
        let name = Text::new(*name, (132, y - 8), ("sans-serif", 18));
        areas[PANELS.len()].draw(&name).expect("drawn");
    }
    root.present().expect("drawn");
    drop((areas, root));
    svg
}

impl Panel {
    fn draw(&self, area: &Area<'_>, points: &[Point]) {
        let height = |sample: &Sample| {
            let value = (self.value)(sample);
            if self.is_logarithmic { value.log10() } else { value }
        };
        let label = |y: &f64| format!("{:.0}", if self.is_logarithmic { 10_f64.powf(*y) } else { *y });
        let highest = points.iter().flat_map(|(_, samples)| samples.iter().map(height)).fold(0.0, f64::max);
        let lowest = if self.is_logarithmic { 1.0 } else { 0.0 };
        let mut chart = ChartBuilder::on(area)
            .caption(self.title, ("sans-serif", 16))
            .margin(10)
            .x_label_area_size(34)
            .y_label_area_size(52)
            .build_cartesian_2d(0.0..9.0, lowest..highest * 1.05)
            .expect("drawn");
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .x_desc("tasks")
            .x_labels(10)
            .x_label_formatter(&|x: &f64| format!("{:.0}", x.exp2()))
            .y_labels(6)
            .y_label_formatter(&label)
            .draw()
            .expect("drawn");
        for (index, colour) in COLOURS.iter().enumerate() {
            let line =
                points.iter().map(|(tasks, samples)| ((*tasks as f64).log2(), height(&samples[index])));
            let line = LineSeries::new(line, colour.stroke_width(2)).point_size(3);
            chart.draw_series(line).expect("drawn");
        }
    }
}
