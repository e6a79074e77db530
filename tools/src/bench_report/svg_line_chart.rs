//! A line chart, rendered as SVG.
//!
//! ```text
//!   warnings
//!   title, subtitle
//!   y labels │ plot area: only the grid and the lines
//!            └───────────────────────────────────────
//!              x labels
//!   legend
//! ```
//!
//! All text is outside the plot area, so no label can cover a line. The background is opaque, so the chart is also
//! legible on a dark page. A page's dark theme can replace each colour: see `dark_theme_css`.

use std::ops::Range;

use plotters::{coord::Shift, element::DashedPathElement, prelude::*};

use super::escape_html;

/// Width of a chart in pixels. All other lengths in this file are in pixels, too.
const WIDTH: i32 = 800;
const MARGIN: i32 = 16;
/// The left and the right edge of the plot area.
const PLOT_X: Range<i32> = 92..772;
/// Height of the plot area, with its margins and the x axis.
const PLOT_HEIGHT: i32 = 416;
/// Height of a line of text.
const TEXT_HEIGHT: i32 = 22;
/// Estimated average width of a character. The real width depends on the viewer's font.
const CHARACTER_WIDTH: f64 = 7.5;
/// Width of the sample of a line in the legend.
const LEGEND_SAMPLE_WIDTH: i32 = 32;
const FONT: &str = "Helvetica, Arial, sans-serif";
/// The size of normal text, as plotters measures it: the height of a line.
const FONT_SIZE: f64 = 17.4;

/// A colour as `0xRRGGBB`, in the light and in the dark theme.
#[derive(Clone, Copy)]
struct Colour(u32, u32);

const BACKGROUND: Colour = Colour(0xffffff, 0x14171a);
const TEXT: Colour = Colour(0x1b1f24, 0xe6e9ec);
const FAINT: Colour = Colour(0x59636e, 0x9aa4ad);
const GRID: Colour = Colour(0xd9dee3, 0x343a40);
const WARNING: Colour = Colour(0xb3261e, 0xff8a80);
/// Colourblind-friendly line colours. Further lines reuse them.
const LINE_COLOURS: [Colour; 8] = [
    Colour(0x0072b2, 0x56b4e9),
    Colour(0xc84e00, 0xff9e5e),
    Colour(0x007a5a, 0x4fd1a5),
    Colour(0xa8437e, 0xf0a6cf),
    Colour(0x2d8fc4, 0x9ad7ff),
    Colour(0xa87400, 0xf0c95a),
    Colour(0x5a4fa0, 0xb3a7f5),
    Colour(0x59666b, 0xb4c0c5),
];

impl Colour {
    fn light_theme_rgb(self) -> RGBColor {
        let [_, red, green, blue] = self.0.to_be_bytes();
        RGBColor(red, green, blue)
    }

    fn text_style(self, size: f64, style: FontStyle) -> TextStyle<'static> {
        (FONT, size, style).into_font().color(&self.light_theme_rgb())
    }
}

/// Returns the CSS rules that give a chart its dark colours.
pub(super) fn dark_theme_css() -> String {
    let rules = |Colour(light, dark)| {
        ["fill", "stroke"].map(|name| format!(r##"[{name}="#{light:06X}"]{{{name}:#{dark:06x}}}"##))
    };
    [BACKGROUND, TEXT, FAINT, GRID, WARNING].into_iter().chain(LINE_COLOURS).flat_map(rules).collect()
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// How values map to positions on an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AxisScale {
    /// A logarithmic scale.
    Log,
    /// A linear scale. The last tick must be positive.
    Linear,
    /// A categorical scale: values are evenly spaced, with one position each.
    Categorical,
}

/// The x axis, which shows the varied parameter.
#[derive(Clone, Debug)]
pub struct XAxis {
    /// The title of the axis, with its unit.
    pub title: String,
    /// How values map to positions.
    pub scale: AxisScale,
    /// The tick values and their labels, in ascending order.
    pub ticks: Vec<(f64, String)>,
}

/// One line of a chart.
#[derive(Clone, Debug, PartialEq)]
pub struct DataSeries {
    /// The name in the legend.
    pub name: String,
    /// The x and y values. A point whose y value is not positive is left out.
    pub points: Vec<(f64, f64)>,
    /// The index of the line's colour.
    pub colour_index: usize,
    /// Whether the line is thin and dashed, as for a limit.
    pub is_dashed: bool,
}

/// A line chart with a logarithmic y axis.
#[derive(Clone, Debug)]
pub struct Chart {
    /// Warnings, which stand above the title.
    pub warnings: Vec<String>,
    /// The title.
    pub title: String,
    /// Lines of text below the title, of up to 100 characters each.
    pub subtitle_lines: Vec<String>,
    /// The x axis.
    pub x_axis: XAxis,
    /// The title of the y axis, with its unit.
    pub y_title: String,
    /// Formats the tick labels of the y axis.
    pub format_y_tick: fn(f64) -> String,
    /// The lines. The legend lists two in each row, if their names are short enough.
    pub lines: Vec<DataSeries>,
}

/// Formats a count for an axis: 500, 20 k, 1.5 M.
pub fn format_axis_count(value: f64) -> String {
    let (value, unit) = match value {
        _ if value >= 1e6 => (value / 1e6, " M"),
        _ if value >= 1e3 => (value / 1e3, " k"),
        _ => (value, ""),
    };
    let text = format!("{value:.1}");
    format!("{}{unit}", text.strip_suffix(".0").unwrap_or(&text))
}

impl XAxis {
    /// Returns the coordinate of a value on a logarithmic axis, on which powers of ten are evenly spaced.
    fn coordinate(&self, value: f64) -> f64 {
        match self.scale {
            AxisScale::Log => value.max(f64::MIN_POSITIVE),
            AxisScale::Linear => 10_f64.powf(value / self.ticks.last().map_or(1.0, |(last, _)| *last)),
            AxisScale::Categorical => {
                10_f64.powi(self.ticks.iter().position(|(tick, _)| *tick == value).unwrap_or(0) as i32)
            }
        }
    }

    fn range(&self) -> Range<f64> {
        let [first, last] = [self.ticks.first(), self.ticks.last()]
            .map(|tick| tick.map_or(1.0, |(tick, _)| self.coordinate(*tick)));
        // Add a margin at both ends, which also gives a single value a nonempty range.
        let margin = (last / first).powf(0.04).max(1.12);
        first / margin..last * margin
    }
}

/// Returns the range of decimal exponents that covers all positive values, and the tick values in that range: the
/// powers of ten, and also their multiples by 2 and 5 if the range is small.
fn log_scale_range_and_ticks(values: impl Iterator<Item = f64>) -> (Range<f64>, Vec<f64>) {
    let exponents = values.filter(|value| *value > 0.0).map(f64::log10);
    let extremes = exponents.map(|it| (it, it)).reduce(|(min, max), (it, _)| (min.min(it), max.max(it)));
    let (min, max) = extremes.unwrap_or((0.0, 1.0));
    let margin = ((max - min) * 0.06).max(0.2);
    let range = min - margin..max + margin;
    let factors: &[f64] = if range.end - range.start > 2.0 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    let decades = (range.start.floor() as i32)..=(range.end.ceil() as i32);
    let ticks = decades.flat_map(|decade| factors.iter().map(move |factor| factor * 10_f64.powi(decade)));
    let ticks = ticks.filter(|tick| range.contains(&tick.log10())).collect();
    (range, ticks)
}

fn text_width_px(text: &str) -> i32 {
    (text.chars().count() as f64 * CHARACTER_WIDTH) as i32
}

impl Chart {
    /// Renders the chart as a self-contained SVG document, 800 pixels wide.
    pub fn render_svg(&self) -> String {
        let mut svg = String::new();
        self.draw(&mut svg).expect("drawing into a string cannot fail");
        svg.replacen("<svg ", &format!(r#"<svg role="img" aria-label="{}" "#, escape_html(&self.title)), 1)
    }

    /// Renders the chart as an element of an HTML page, which needs no namespace.
    pub(super) fn render_inline_svg(&self) -> String {
        self.render_svg().replacen(r#" xmlns="http://www.w3.org/2000/svg""#, "", 1)
    }

    fn draw(&self, svg: &mut String) -> DrawResult {
        let warning = |text| (format!("Warning: {text}"), WARNING.text_style(FONT_SIZE, FontStyle::Bold));
        let mut headings: Vec<_> = self.warnings.iter().map(warning).collect();
        headings.push((self.title.clone(), TEXT.text_style(1.28 * FONT_SIZE, FontStyle::Bold)));
        headings.extend(
            self.subtitle_lines
                .iter()
                .map(|text| (text.clone(), FAINT.text_style(FONT_SIZE, FontStyle::Normal))),
        );

        let name_offset = LEGEND_SAMPLE_WIDTH + MARGIN / 2;
        let column_width = (WIDTH - PLOT_X.start) / 2;
        let fits_column = |line: &DataSeries| name_offset + text_width_px(&line.name) <= column_width;
        let legend = self.lines.chunks(if self.lines.iter().all(fits_column) { 2 } else { 1 });

        let plot_top = MARGIN + TEXT_HEIGHT * headings.len() as i32;
        let legend_top = plot_top + PLOT_HEIGHT;
        let height = legend_top + TEXT_HEIGHT * legend.len() as i32 + MARGIN / 2;
        let root = SVGBackend::with_string(svg, (WIDTH as u32, height as u32)).into_drawing_area();
        root.fill(&BACKGROUND.light_theme_rgb())?;

        for (row, (text, style)) in (0..).zip(headings) {
            root.draw_text(&text, &style, (MARGIN, MARGIN + row * TEXT_HEIGHT))?;
        }
        self.draw_plot(&root, plot_top)?;
        for (row, lines) in (0..).zip(legend) {
            let y = legend_top + row * TEXT_HEIGHT;
            for (x, line) in [PLOT_X.start, PLOT_X.start + column_width].into_iter().zip(lines) {
                line.draw(&root, &[(x, y + 6), (x + LEGEND_SAMPLE_WIDTH, y + 6)])?;
                root.draw_text(
                    &line.name,
                    &TEXT.text_style(FONT_SIZE, FontStyle::Normal),
                    (x + name_offset, y),
                )?;
            }
        }
        root.present()
    }

    /// Draws the axes, the grid and the lines.
    fn draw_plot(&self, root: &Area<'_>, top: i32) -> DrawResult {
        let x_axis = &self.x_axis;
        let x_ticks = x_axis.ticks.iter().map(|(tick, _)| x_axis.coordinate(*tick)).collect();
        let (exponents, y_ticks) =
            log_scale_range_and_ticks(self.lines.iter().flat_map(|line| &line.points).map(|(_, y)| *y));
        let y_range = 10_f64.powf(exponents.start)..10_f64.powf(exponents.end);
        let area = root
            .clone()
            .shrink((MARGIN, top + MARGIN / 2), (PLOT_X.end - MARGIN, PLOT_HEIGHT - 3 * MARGIN / 2));
        let mut plot = ChartBuilder::on(&area)
            .x_label_area_size(2 * TEXT_HEIGHT + MARGIN / 2)
            .y_label_area_size(PLOT_X.start - MARGIN)
            .build_cartesian_2d(
                x_axis.range().log_scale().with_key_points(x_ticks),
                y_range.log_scale().with_key_points(y_ticks),
            )?;

        // Leave out a label that would overlap the previous one.
        let mut labels = Vec::new();
        let mut free_from = 0;
        for (tick, label) in &x_axis.ticks {
            let x = x_axis.coordinate(*tick);
            let left = plot.backend_coord(&(x, 1.0)).0 - text_width_px(label) / 2;
            if left >= free_from {
                labels.push((x, label.as_str()));
                free_from = left + text_width_px(label) + MARGIN / 2;
            }
        }

        plot.configure_mesh()
            .bold_line_style(GRID.light_theme_rgb())
            .axis_style(FAINT.light_theme_rgb())
            .label_style(TEXT.text_style(FONT_SIZE, FontStyle::Normal))
            .x_desc(&x_axis.title)
            .y_desc(&self.y_title)
            .x_label_formatter(&|x| {
                labels.iter().find(|(at, _)| at == x).map_or("", |(_, label)| label).into()
            })
            .y_label_formatter(&|y| (self.format_y_tick)(*y))
            .draw()?;

        for line in &self.lines {
            let points = line.points.iter().filter(|(_, y)| *y > 0.0);
            let pixels: Vec<_> =
                points.map(|(x, y)| plot.backend_coord(&(x_axis.coordinate(*x), *y))).collect();
            line.draw(root, &pixels)?;
        }
        Ok(())
    }
}

impl DataSeries {
    /// Draws a line through `pixels` in the style of this series.
    fn draw(&self, root: &Area<'_>, pixels: &[(i32, i32)]) -> DrawResult {
        let colour = LINE_COLOURS[self.colour_index % LINE_COLOURS.len()].light_theme_rgb();
        // A single point has no line, so it always needs a dot.
        if self.is_dashed && pixels.len() > 1 {
            return root.draw(&DashedPathElement::new(pixels.to_vec(), 7, 5, colour.stroke_width(2)));
        }

        // A solid line is translucent, so that a limit stays visible where the measurements reach it.
        root.draw(&PathElement::new(pixels, colour.mix(0.55).stroke_width(4)))?;
        let dot = ShapeStyle { filled: !self.is_dashed, ..colour.into() };
        pixels.iter().try_for_each(|pixel| root.draw(&Circle::new(*pixel, 4, dot)))
    }
}

#[cfg(test)]
pub(super) fn example_chart() -> Chart {
    let ticks = [1.0, 100.0, 101.0, 1000.0].map(|tick| (tick, tick.to_string())).to_vec();
    let line = |name: &str, factor: f64, is_dashed| {
        let points = ticks.iter().map(|(x, _)| (*x, x * factor)).collect();
        DataSeries { name: name.to_owned(), points, colour_index: 0, is_dashed }
    };
    Chart {
        warnings: vec!["busy".to_owned()],
        title: "Throughput".to_owned(),
        subtitle_lines: vec!["3 brokers".to_owned()],
        lines: vec![line("measured", 30.0, false), line("limit", 33.0, true)],
        x_axis: XAxis { title: "batch size".to_owned(), scale: AxisScale::Log, ticks },
        y_title: "records per second".to_owned(),
        format_y_tick: format_axis_count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the position and the content of each text element.
    fn text_elements(svg: &str) -> Vec<(i32, i32, &str)> {
        svg.split("<text ")
            .skip(1)
            .map(|element| {
                let number = |at| element.split('"').nth(at).unwrap().parse().unwrap();
                (number(1), number(3), element.lines().nth(1).unwrap())
            })
            .collect()
    }

    #[test]
    fn all_text_is_outside_the_plot_area() {
        let svg = example_chart().render_svg();
        let y_axis = svg.split("points=\"").nth(1).unwrap();
        let coordinate = |at| y_axis.split([',', ' ']).nth(at).unwrap().parse::<i32>().unwrap();
        let plot_y = coordinate(1)..coordinate(3);
        assert!(plot_y.len() > 300, "{y_axis}");
        let texts = text_elements(&svg);
        assert!(texts.iter().any(|(_, _, text)| *text == "limit"), "the legend names the limit: {texts:?}");

        for (x, y, text) in texts {
            assert!(
                x < PLOT_X.start || y + TEXT_HEIGHT <= plot_y.start || y > plot_y.end,
                "{text} at {x}, {y}"
            );
        }
    }

    #[test]
    fn warning_is_the_topmost_text() {
        let svg = example_chart().render_svg();
        let topmost = text_elements(&svg).into_iter().min_by_key(|(_, y, _)| *y).unwrap();
        assert_eq!(topmost.2, "Warning: busy");
    }

    #[test]
    fn overlapping_tick_label_is_left_out() {
        let svg = example_chart().render_svg();
        assert!(svg.contains("\n1000\n") && !svg.contains("\n101\n"), "{svg}");
    }

    #[test]
    fn logarithmic_axis_has_ticks_at_decades() {
        let (exponents, ticks) = log_scale_range_and_ticks([0.0, 30.0, 40_000.0].into_iter());
        assert_eq!(ticks, [100.0, 1000.0, 10_000.0]);
        assert!(exponents.contains(&30_f64.log10()) && exponents.contains(&40_000_f64.log10()));
        assert_eq!(log_scale_range_and_ticks([100.0, 600.0].into_iter()).1, [100.0, 200.0, 500.0]);
        assert!(!log_scale_range_and_ticks(std::iter::empty()).0.is_empty(), "nothing was measured");
        assert_eq!([200.0, 20_000.0, 1.5e6].map(format_axis_count), ["200", "20 k", "1.5 M"]);
    }

    #[test]
    fn categorical_axis_spaces_its_values_evenly() {
        let ticks = [0.0, 5.0, 100.0].map(|tick| (tick, String::new())).to_vec();
        let axis = XAxis { title: String::new(), scale: AxisScale::Categorical, ticks };
        assert_eq!([0.0, 5.0, 100.0].map(|tick| axis.coordinate(tick)), [1.0, 10.0, 100.0]);
    }
}
