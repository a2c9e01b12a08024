//! The timeline chart: acknowledged operations per second, with faults as bands and the longest
//! outages marked.

use super::html::escape;
use super::page::{format_duration, seconds};
use crate::check::{KINDS, RunStats, SecondCounts};
use crate::history::Micros;

/// A colour for each operation kind, distinguishable with colour vision deficiency.
pub(super) const COLOURS: [&str; KINDS.len()] =
    ["#0072b2", "#56b4e9", "#009e73", "#e69f00", "#cc79a7", "#8c8c8c", "#f0e442", "#332288"];

const WIDTH: f64 = 1000.0;
const LEFT: f64 = 52.0;
const TOP: f64 = 26.0;
const PLOT: f64 = 220.0;
const LANE: f64 = 15.0;
/// Maximum number of rows of fault bars. Further overlapping faults share the last row.
const MAX_LANES: usize = 8;
/// Maximum number of columns. Longer runs are averaged.
const MAX_COLUMNS: usize = 320;
/// Maximum number of marked outages.
const MAX_MARKED_OUTAGES: usize = 8;

struct Chart<'f> {
    figures: &'f RunStats,
    /// Length of the time axis in microseconds.
    length: f64,
    /// Maximum of the y axis, in operations per second.
    top: f64,
    svg: String,
}

/// One column of the chart, which covers one or more seconds.
struct Column {
    /// The start in seconds.
    start: f64,
    /// Operations per second for each kind.
    rates: [f64; KINDS.len()],
}

/// Renders the chart as SVG, with a title and a description.
pub(super) fn timeline(figures: &RunStats) -> String {
    let columns = average_into_columns(&figures.seconds);
    let peak_rate =
        columns.iter().map(|column| column.rates.iter().sum::<f64>()).fold(1.0, f64::max);
    let length = micros(figures.length).max(1_000_000.0);

    let mut chart = Chart { figures, length, top: axis_maximum(peak_rate), svg: String::new() };
    let lanes = chart.draw_bands();
    chart.draw_grid();
    chart.draw_areas(&columns);
    chart.draw_phases();
    chart.draw_gaps();

    let height = TOP + PLOT + 30.0 + LANE * lanes + 8.0;
    let description = describe(figures, peak_rate);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH:.0} {height:.0}\" \
         role=\"img\" aria-labelledby=\"chart-title chart-text\">\n\
         <title id=\"chart-title\">Acknowledged operations a second, and faults</title>\n\
         <desc id=\"chart-text\">{}</desc>\n{}</svg>\n",
        escape(&description),
        chart.svg
    )
}

/// Returns a text description of the chart.
pub(super) fn describe(figures: &RunStats, peak_rate: f64) -> String {
    let faults = figures.faults.iter().filter(|fault| fault.effect == "installed").count();
    let pause = figures.pauses.first().map_or_else(String::new, |(from, to)| {
        format!(
            " The longest time without an acknowledged escrow was {} at {}.",
            format_duration(to.saturating_sub(*from)),
            format_duration(*from)
        )
    });

    format!(
        "Over {} the servers acknowledged up to {peak_rate:.0} operations a second; {faults} \
         faults took effect.{pause}",
        format_duration(figures.length)
    )
}

fn micros(instant: Micros) -> f64 {
    seconds(instant) * 1_000_000.0
}

/// Rounds `peak_rate` up to a round number. The grid divides the axis into quarters, so these must
/// be round too.
fn axis_maximum(peak_rate: f64) -> f64 {
    let magnitude = 10_f64.powf(peak_rate.log10().floor());
    let steps = [1.0, 2.0, 4.0, 6.0, 8.0, 10.0];
    steps.iter().map(|step| step * magnitude).find(|top| *top >= peak_rate).unwrap_or(peak_rate)
}

/// Returns the seconds between axis ticks, such that at most ten fit.
fn tick_interval(seconds: f64) -> f64 {
    let steps = [1.0, 2.0, 5.0, 10.0, 15.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1200.0];
    steps.into_iter().find(|step| seconds / step <= 10.0).unwrap_or(seconds / 10.0)
}

/// Averages the seconds into at most `MAX_COLUMNS` columns.
fn average_into_columns(seconds: &[SecondCounts]) -> Vec<Column> {
    let size = seconds.len().div_ceil(MAX_COLUMNS).max(1);
    let mut columns = Vec::new();
    for (index, chunk) in seconds.chunks(size).enumerate() {
        let length = count_as_f64(chunk.len());
        let mut rates = [0.0; KINDS.len()];
        for second in chunk {
            for (rate, count) in rates.iter_mut().zip(second.ok) {
                *rate += f64::from(count) / length;
            }
        }

        columns.push(Column { start: count_as_f64(index.saturating_mul(size)), rates });
    }

    columns
}

fn count_as_f64(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

impl Chart<'_> {
    fn x(&self, instant: f64) -> f64 {
        LEFT + (instant / self.length).clamp(0.0, 1.0) * (WIDTH - LEFT - 10.0)
    }

    fn y(&self, rate: f64) -> f64 {
        TOP + PLOT - PLOT * (rate / self.top).clamp(0.0, 1.0)
    }

    fn draw_text(&mut self, x: f64, y: f64, anchor: &str, text: &str) {
        let text = escape(text);
        self.svg.push_str(&format!(
            "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>\n"
        ));
    }

    /// Draws each fault as a band behind the curve and a labelled bar below it. Returns the number
    /// of bar rows.
    fn draw_bands(&mut self) -> f64 {
        let mut ends = [0.0_f64; MAX_LANES];
        let mut lanes_used = 0;
        for fault in self.figures.faults.iter().filter(|fault| fault.effect != "skipped") {
            let from = self.x(micros(fault.from));
            let to = self.x(micros(fault.to));
            let width = (to - from).max(1.5);
            let label = format!(
                "{} {}: {}, {} from {} on ({})",
                fault.number,
                fault.kind,
                fault.target,
                format_duration(fault.to.saturating_sub(fault.from)),
                format_duration(fault.from),
                fault.effect
            );

            // Use the first row whose last bar ends before this bar begins. `ends` holds the x
            // coordinate from which each row is free.
            let lane = ends.iter().position(|end| *end <= from).unwrap_or(MAX_LANES - 1);
            lanes_used = lanes_used.max(lane + 1);
            // The label may be wider than the bar, so reserve space for it too, at an estimated
            // width per character.
            let name_width = 6.2 * count_as_f64(fault.kind.chars().count());
            if let Some(end) = ends.get_mut(lane) {
                *end = from + width.max(name_width) + 4.0;
            }

            let y = TOP + PLOT + 30.0 + LANE * count_as_f64(lane);
            self.svg.push_str(&format!(
                "<g class=\"fault\"><title>{}</title>\
                 <rect class=\"band\" x=\"{from:.1}\" y=\"{TOP:.1}\" width=\"{width:.1}\" \
                 height=\"{PLOT:.1}\"/>\
                 <rect class=\"bar\" x=\"{from:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" \
                 height=\"{:.1}\"/></g>\n",
                escape(&label),
                LANE - 3.0
            ));
            self.draw_text(from + 2.0, y + LANE - 6.0, "start", &fault.kind.clone());
        }

        count_as_f64(lanes_used)
    }

    fn draw_grid(&mut self) {
        for part in 0..=4_u32 {
            let rate = self.top * f64::from(part) / 4.0;
            let y = self.y(rate);
            self.svg.push_str(&format!(
                "<line class=\"grid\" x1=\"{LEFT:.1}\" y1=\"{y:.1}\" x2=\"{:.1}\" \
                 y2=\"{y:.1}\"/>\n",
                WIDTH - 10.0
            ));

            let label =
                if rate.fract() == 0.0 { format!("{rate:.0}") } else { format!("{rate:.1}") };
            self.draw_text(LEFT - 6.0, y + 4.0, "end", &label);
        }

        let step = tick_interval(self.length / 1_000_000.0);
        for mark in 0..=10_u32 {
            let instant = step * f64::from(mark) * 1_000_000.0;
            if instant <= self.length * 0.99 {
                let label = format!("{:.0} s", instant / 1_000_000.0);
                self.draw_text(self.x(instant), TOP + PLOT + 16.0, "middle", &label);
            }
        }
    }

    /// Draws a stacked area for each operation kind.
    fn draw_areas(&mut self, columns: &[Column]) {
        let mut below = vec![0.0; columns.len()];
        for (kind, (name, colour)) in KINDS.iter().zip(COLOURS).enumerate() {
            let mut over = String::new();
            let mut under = Vec::new();
            for (index, (column, base)) in columns.iter().zip(&mut below).enumerate() {
                let last = self.length / 1_000_000.0;
                let to = columns.get(index + 1).map_or(last, |next| next.start);
                let left = self.x(column.start * 1_000_000.0);
                let right = self.x(to * 1_000_000.0);

                let low = self.y(*base);

                // The fallback is unreachable, because `rates` has an entry for every kind.
                *base += column.rates.get(kind).copied().unwrap_or(0.0);
                let high = self.y(*base);

                over.push_str(&format!("{left:.1},{high:.1} {right:.1},{high:.1} "));
                under.push(format!("{right:.1},{low:.1} {left:.1},{low:.1}"));
            }

            under.reverse();
            self.svg.push_str(&format!(
                "<polygon fill=\"{colour}\" points=\"{over}{}\"><title>{name}</title></polygon>\n",
                under.join(" ")
            ));
        }
    }

    fn draw_phases(&mut self) {
        for (start, name) in &self.figures.phases {
            let x = self.x(micros(*start));
            self.svg.push_str(&format!(
                "<line class=\"phase\" x1=\"{x:.1}\" y1=\"{TOP:.1}\" x2=\"{x:.1}\" \
                 y2=\"{:.1}\"/>\n",
                TOP + PLOT
            ));

            let text = escape(name);
            self.svg.push_str(&format!(
                "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"start\">{text}</text>\n",
                x + 2.0,
                TOP - 14.0
            ));
        }
    }

    /// Draws the longest pauses as red brackets above the curve.
    fn draw_gaps(&mut self) {
        for (from, to) in self.figures.pauses.iter().take(MAX_MARKED_OUTAGES) {
            let length = to.saturating_sub(*from);
            if length < 250_000 {
                continue;
            }

            let left = self.x(micros(*from));
            let right = self.x(micros(*to));
            let width = (right - left).max(2.0);
            let label = format!(
                "no escrow for {} from {} on",
                format_duration(length),
                format_duration(*from)
            );
            self.svg.push_str(&format!(
                "<rect class=\"gap\" x=\"{left:.1}\" y=\"{:.1}\" width=\"{width:.1}\" \
                 height=\"6\"><title>{}</title></rect>\n",
                TOP - 9.0,
                escape(&label)
            ));
        }
    }
}
