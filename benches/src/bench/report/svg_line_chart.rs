//! A line chart, rendered as SVG with placeholder colours.
//!
//! An axis is logarithmic or categorical. Both kinds map values to plain coordinates, with a tick at each measured
//! value. Colours are placeholders (`INK`, or a line's index) that the page's stylesheet replaces for the light and the
//! dark theme.

use std::cmp::Ordering;

use plotters::{
    coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged},
    prelude::{
        ChartBuilder, Circle, Color, DashedLineSeries, DrawingAreaErrorKind, DrawingBackend, EmptyElement,
        IntoDrawingArea, IntoFont, LineSeries, RGBColor, SVGBackend, ShapeStyle, Text,
    },
    style::text_anchor::{HPos, Pos, VPos},
};

/// Size of a chart in pixels, before the page scales it.
const SIZE: (u32, u32) = (860, 440);
/// Space for the labels of the y axis, in pixels.
const Y_LABEL_AREA: u32 = 86;
const X_LABEL_AREA: u32 = 52;
/// Font size of the axis titles, in pixels.
const TITLE_FONT_SIZE: u32 = 15;
const LABEL_FONT_SIZE: u32 = 13;
/// Placeholder colour for text and axes.
pub(super) const INK: RGBColor = RGBColor(1, 1, 0);
/// Placeholder colour for the grid.
pub(super) const GRID: RGBColor = RGBColor(1, 1, 1);
/// Placeholder colour for the dashed lines that show upper bounds.
pub(super) const BOUND: RGBColor = RGBColor(1, 1, 2);
/// Number of distinct line colours. Further lines reuse them.
pub(super) const COLOURS: usize = 8;

/// Returns the placeholder colour for a line.
pub(super) fn colour(line: usize) -> RGBColor {
    RGBColor(1, 2, (line % COLOURS) as u8)
}

/// Returns a colour in the `#RRGGBB` form that appears in the SVG.
pub(super) fn hex_colour(RGBColor(red, green, blue): RGBColor) -> String {
    format!("#{red:02X}{green:02X}{blue:02X}")
}

/// How values map to positions on an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AxisScale {
    /// A logarithmic scale.
    Log,
    /// A categorical scale: values are evenly spaced, with one position each.
    Categorical,
}

/// The x axis, which shows the varied parameter.
#[derive(Clone, Debug)]
pub(super) struct XAxis {
    pub(super) title: String,
    pub(super) scale: AxisScale,
    /// The tick values and their labels, in order.
    pub(super) ticks: Vec<(f64, String)>,
}

/// One data series.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DataSeries {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
    /// The index of the line's colour.
    pub(super) colour: usize,
    pub(super) is_dashed: bool,
}

/// An upper bound that is drawn as a dashed line.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct UpperBoundLine {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
}

/// A line chart with a logarithmic y axis and optional upper bounds.
#[derive(Clone, Debug)]
pub(super) struct Chart {
    pub(super) title: String,
    pub(super) x_axis: XAxis,
    /// The title of the y axis, with its unit.
    pub(super) y_title: String,
    /// Formats the tick labels of the y axis.
    pub(super) format_y: fn(f64) -> String,
    pub(super) lines: Vec<DataSeries>,
    pub(super) bounds: Vec<UpperBoundLine>,
}

/// A plotters axis with ticks at fixed positions.
#[derive(Clone, Debug)]
struct TickAxis {
    range: (f64, f64),
    ticks: Vec<f64>,
}

impl Ranged for TickAxis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, limit: (i32, i32)) -> i32 {
        let (from, to) = self.range;
        let share = (value - from) / (to - from);
        limit.0 + (f64::from(limit.1 - limit.0) * share).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        self.ticks.clone()
    }

    fn range(&self) -> std::ops::Range<f64> {
        self.range.0..self.range.1
    }
}

impl plotters::coord::ranged1d::ValueFormatter<f64> for TickAxis {
    fn format(value: &f64) -> String {
        value.to_string()
    }
}

impl XAxis {
    /// Returns the position of a value on the axis.
    fn position(&self, value: f64) -> f64 {
        match self.scale {
            AxisScale::Log => value.max(f64::MIN_POSITIVE).log10(),
            AxisScale::Categorical => {
                self.ticks.iter().position(|(mark, _)| *mark == value).unwrap_or(0) as f64
            }
        }
    }

    fn axis(&self) -> TickAxis {
        let marks: Vec<_> = self.ticks.iter().map(|(value, _)| self.position(*value)).collect();
        let (first, last) = (marks.first().copied().unwrap_or(0.0), marks.last().copied().unwrap_or(1.0));
        // Add a margin at both ends, which also gives a single value a nonempty range.
        let margin = ((last - first) * 0.04).max(0.05);
        TickAxis { range: (first - margin, last + margin), ticks: marks }
    }

    /// Returns the label of the tick at a position.
    fn label(&self, coordinate: f64) -> String {
        let near = |(value, _): &&(f64, String)| (self.position(*value) - coordinate).abs() < 1e-9;
        self.ticks.iter().find(near).map(|(_, name)| name.clone()).unwrap_or_default()
    }
}

/// Returns a logarithmic axis that covers all values, with ticks at powers of ten, and also at 2 and 5 if the range is
/// small.
fn log_axis(values: impl Iterator<Item = f64>) -> TickAxis {
    let (mut min, mut max) = (f64::INFINITY, f64::NEG_INFINITY);
    for coordinate in values.filter(|value| *value > 0.0).map(f64::log10) {
        (min, max) = (min.min(coordinate), max.max(coordinate));
    }
    if min > max {
        (min, max) = (0.0, 1.0);
    }
    let margin = ((max - min) * 0.08).max(0.1);
    let (from, to) = (min - margin, max + margin);
    let steps: &[f64] = if to - from > 2.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    let decades = (from.floor() as i32)..=(to.ceil() as i32);
    let marks = decades.flat_map(|decade| steps.iter().map(move |step| f64::from(decade) + step.log10()));
    TickAxis { range: (from, to), ticks: marks.filter(|mark| (from..=to).contains(mark)).collect() }
}

impl Chart {
    /// Renders the chart as an inline SVG element.
    pub(super) fn svg(&self) -> String {
        let mut svg = String::new();
        self.draw(SVGBackend::with_string(&mut svg, SIZE)).expect("drawing to a String cannot fail");
        // Inline SVG needs no namespace, which would be the only URL in the page.
        svg.replacen(" xmlns=\"http://www.w3.org/2000/svg\"", "", 1)
    }

    fn draw<B: DrawingBackend>(&self, backend: B) -> Result<(), DrawingAreaErrorKind<B::ErrorType>> {
        let area = backend.into_drawing_area();
        let lines = self.lines.iter().map(|line| &line.points);
        let all = lines.chain(self.bounds.iter().map(|bound| &bound.points)).flatten();
        let text = |pixels: u32| ("sans-serif", pixels).into_font().color(&INK);
        let mut chart = ChartBuilder::on(&area)
            .margin(10)
            .margin_right(24)
            .x_label_area_size(X_LABEL_AREA)
            .y_label_area_size(Y_LABEL_AREA)
            .build_cartesian_2d(self.x_axis.axis(), log_axis(all.map(|(_, value)| *value)))?;
        chart
            .configure_mesh()
            .x_desc(&self.x_axis.title)
            .y_desc(&self.y_title)
            .axis_desc_style(text(TITLE_FONT_SIZE))
            .label_style(text(LABEL_FONT_SIZE))
            .axis_style(INK)
            .bold_line_style(GRID)
            .light_line_style(GRID.mix(0.0))
            .x_label_formatter(&|coordinate| self.x_axis.label(*coordinate))
            .y_label_formatter(&|coordinate| (self.format_y)(10_f64.powf(*coordinate)))
            .draw()?;
        let to_point = |(value, measured): &(f64, f64)| (self.x_axis.position(*value), measured.log10());
        for bound in &self.bounds {
            let points: Vec<_> = bound.points.iter().map(to_point).collect();
            let style = ShapeStyle::from(&BOUND).stroke_width(2);
            chart.draw_series(DashedLineSeries::new(points.iter().copied(), 8, 6, style))?;
            let (Some(first), Some(last)) = (points.first(), points.last()) else { continue };
            // Put the label away from the data: above a horizontal bound, otherwise below its lower end.
            let (at, shift, anchor) = match first.1.total_cmp(&last.1) {
                Ordering::Equal => (last, (0, -4), Pos::new(HPos::Right, VPos::Bottom)),
                Ordering::Less => (first, (22, 8), Pos::new(HPos::Left, VPos::Top)),
                Ordering::Greater => (last, (-8, 8), Pos::new(HPos::Right, VPos::Top)),
            };
            let font = ("sans-serif", LABEL_FONT_SIZE).into_font().color(&BOUND).pos(anchor);
            chart.draw_series([EmptyElement::at(*at) + Text::new(bound.name.clone(), shift, font)])?;
        }
        for line in &self.lines {
            let points: Vec<_> = line.points.iter().filter(|(_, value)| *value > 0.0).map(to_point).collect();
            let style = ShapeStyle::from(&colour(line.colour)).stroke_width(2);
            if line.is_dashed {
                chart.draw_series(DashedLineSeries::new(points.iter().copied(), 5, 4, style))?;
            } else {
                chart.draw_series(LineSeries::new(points.iter().copied(), style))?;
            }
            let dot = |point: &(f64, f64)| Circle::new(*point, 3, colour(line.colour).filled());
            chart.draw_series(points.iter().map(dot))?;
        }
        area.present()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logarithmic_axis_has_marks_at_decades() {
        let axis = log_axis([0.0, 30.0, 40_000.0].into_iter());
        assert_eq!(axis.ticks, [2.0, 3.0, 4.0]);
        assert!(axis.range.0 < 30_f64.log10() && axis.range.1 > 40_000_f64.log10());
        assert_eq!(log_axis([100.0, 600.0].into_iter()).ticks.len(), 3, "100, 200 and 500");
        assert!(log_axis(std::iter::empty()).range.0 < 0.0, "nothing was measured");
    }

    #[test]
    fn categorical_axis_maps_values_to_labelled_ticks() {
        let marks = vec![(0.0, "0".to_owned()), (5.0, "5 ms".to_owned())];
        let across = XAxis { title: String::new(), scale: AxisScale::Categorical, ticks: marks };
        assert_eq!((across.position(5.0), across.label(1.0)), (1.0, "5 ms".to_owned()));
        assert_eq!(across.axis().map(&0.5, (0, 100)), 50);
    }
}
