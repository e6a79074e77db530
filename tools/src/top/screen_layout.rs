//! The selection state and the screen layout of `sequor top`.

use std::collections::{BTreeMap, VecDeque};

use ratatui_core::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Style},
    text::Line,
    widgets::Widget as _,
};
use ratatui_widgets::sparkline::Sparkline;
use sequor_cli_common::{
    cluster_monitor::{ClusterEventKind, ClusterOverview},
    terminal::{
        humanize::{format_thousands, format_timestamp},
        table::RowStyle,
    },
};

use super::{
    log_activity::LogActivity,
    tables::{SortOrder, TopRow, TopTable, health_headline},
    terminal::KeyAction,
};
use crate::records::record_table::RecordTable;

/// The keys, for the help screen and for `sequor top --help`.
pub(super) const KEYS_HELP: &str = "\
Keys:
  up, down, k, j    select a row
  tab               go to the next table
  enter             show or hide the details of the row
  s                 sort by name, or with the busiest and the failing rows first
  ?                 show or hide the keys and the meaning of the columns
  q                 quit";
/// The meaning of the columns, for the help screen. With the keys, it fits a terminal of 80 by 24 characters.
const COLUMNS_HELP: &str = "\
Columns:
  lag of a broker   committed entries that are missing from its log
  writes/s          write requests; a batch is one request
  sync              the mean time to write to the disk and fsync
  free              free disk space
  lag of a group    records that the group has not processed yet
  position          the committed offset: the group's next record
  epoch             increases each time the producer is opened
  next sequence     each record and each transaction uses one sequence number
  token             the fencing token of the lock's holder";

/// Number of polls that the chart in the detail view covers.
const CHART_POINTS_MAX: usize = 300;
/// Height of the chart in lines.
const CHART_LINES: u16 = 6;
/// Number of lines reserved for events. The tables get the remaining space.
const EVENTS_MIN: usize = 3;
/// Number of lines reserved for the newest records, if at least `RECORDS_SCREEN_LINES_MIN` lines are available.
const RECORD_LINES_MIN: usize = 7;
const RECORDS_SCREEN_LINES_MIN: usize = 30;

/// The interactive state of the dashboard: sort order, selection and chart history.
#[derive(Debug, Default)]
pub(super) struct DashboardState {
    order: SortOrder,
    /// The key of the selected row, so that the selection follows the row when the order changes.
    selected_row_key: Option<String>,
    shows_details: bool,
    shows_help: bool,
    /// The recent values of each row's metric, by row key.
    chart_samples_by_row: BTreeMap<String, VecDeque<f64>>,
    last_sample_at_ms: i64,
}

impl DashboardState {
    /// Handles a key press. Returns false if the user quits.
    pub(super) fn handle_key(
        &mut self,
        key: KeyAction,
        overview: &ClusterOverview,
        activity: &LogActivity,
    ) -> bool {
        if key == KeyAction::Quit {
            return false;
        }

        // Any key closes the help.
        if std::mem::take(&mut self.shows_help) {
            return true;
        }

        let top_tables = TopTable::build_all(overview, activity, self.order, usize::MAX);
        let rows: Vec<_> = top_tables
            .iter()
            .enumerate()
            .flat_map(|(at, it)| it.rows.iter().map(move |row| (at, row)))
            .collect();

        let now = rows.iter().position(|(_, row)| self.is_selected(row));
        let next = match (key, now) {
            (KeyAction::Back, _) if !self.shows_details => None,
            (KeyAction::Up | KeyAction::Down | KeyAction::NextTable | KeyAction::ToggleDetails, None) => {
                Some(0)
            }
            (KeyAction::Up, Some(now)) => Some(now.saturating_sub(1)),
            (KeyAction::Down, Some(now)) => Some((now + 1).min(rows.len() - 1)),
            (KeyAction::NextTable, Some(now)) => {
                rows.iter().position(|(at, _)| *at > rows[now].0).or(Some(0))
            }
            _ => now,
        };
        self.selected_row_key = next.and_then(|next| rows.get(next)).map(|(_, row)| row.key.clone());

        match key {
            KeyAction::Sort => {
                self.order = if self.order == SortOrder::Name { SortOrder::Urgency } else { SortOrder::Name }
            }
            KeyAction::ToggleDetails => self.shows_details = !self.shows_details,
            KeyAction::ToggleHelp => self.shows_help = true,
            KeyAction::Back => self.shows_details = false,
            _ => {}
        }
        true
    }

    fn is_selected(&self, row: &TopRow) -> bool {
        self.selected_row_key.as_ref() == Some(&row.key)
    }

    pub(super) fn draw(&mut self, overview: &ClusterOverview, activity: &LogActivity, screen: &mut Buffer) {
        let width = usize::from(screen.area.width);
        let height = usize::from(screen.area.height);
        let top_tables = TopTable::build_all(overview, activity, self.order, width);
        self.record_samples(&top_tables, overview.at_ms);
        let (tone, text) = health_headline(overview);
        let mut lines =
            wrap_parts("", text.split_inclusive(';').map(str::trim), width, to_terminal_style(tone).bold());
        let available_lines = height.saturating_sub(lines.len() + 1);
        let detail_row = top_tables
            .iter()
            .flat_map(|table| &table.rows)
            .find(|row| self.shows_details && self.is_selected(row));
        self.shows_details = detail_row.is_some();
        lines.extend(match detail_row {
            _ if self.shows_help => render_help(),
            Some(row) => self.render_details(row, width),
            None => self.render_main_view(&top_tables, overview, activity, (width, available_lines)),
        });
        let text_height = u16::try_from(lines.len()).unwrap_or(u16::MAX);
        lines.resize(height.saturating_sub(1), Line::default());
        let enter = if self.shows_details { "back" } else { "details" };
        let order = if self.order == SortOrder::Name { "by name" } else { "by urgency" };
        let keys = format!("↑↓ select  tab next table  enter {enter}  s sorted {order}  ? help  q quit");
        lines.push(Line::styled(keys, Style::new().dim()));
        for (y, line) in (0..screen.area.height).zip(lines) {
            draw_line(line, Rect::new(0, y, screen.area.width, 1), screen);
        }

        if let Some(row) = detail_row.filter(|_| !self.shows_help) {
            let height = screen.area.height.saturating_sub(text_height).saturating_sub(1);
            self.draw_chart(row, Rect::new(0, text_height, screen.area.width, height), screen);
        }
    }

    /// Adds the values of a poll to the charts, once per poll. Drops the charts of rows that no longer exist.
    fn record_samples(&mut self, top_tables: &[TopTable], at_ms: i64) {
        if std::mem::replace(&mut self.last_sample_at_ms, at_ms) == at_ms {
            return;
        }

        let mut old = std::mem::take(&mut self.chart_samples_by_row);
        for row in top_tables.iter().flat_map(|table| &table.rows) {
            let Some((_, value)) = row.charted_metric else { continue };
            let mut points = old.remove(&row.key).unwrap_or_default();
            points.push_back(value);
            points.drain(..points.len().saturating_sub(CHART_POINTS_MAX));
            self.chart_samples_by_row.insert(row.key.clone(), points);
        }
    }

    /// Lays out the tables, the newest records and the newest events in `available_lines` lines.
    fn render_main_view(
        &self,
        top_tables: &[TopTable],
        overview: &ClusterOverview,
        activity: &LogActivity,
        (width, available_lines): (usize, usize),
    ) -> Vec<Line<'static>> {
        let events = render_events(overview, width);
        // The events start with a blank line.
        let event_lines_min = 1 + events.len().min(EVENTS_MIN);
        let record_lines_min = if available_lines >= RECORDS_SCREEN_LINES_MIN { RECORD_LINES_MIN } else { 0 };
        let mut lines = self.render_tables(
            top_tables,
            width,
            available_lines.saturating_sub(event_lines_min + record_lines_min),
        );
        let left = available_lines.saturating_sub(lines.len());
        let event_lines = (1 + events.len()).min(left / 3).max(event_lines_min);
        lines.extend(render_records(activity, left.saturating_sub(event_lines)));
        lines.push(Line::default());
        lines.extend(events);
        lines
    }

    /// Lays out all tables in `available_lines` lines.
    fn render_tables(
        &self,
        top_tables: &[TopTable],
        width: usize,
        available_lines: usize,
    ) -> Vec<Line<'static>> {
        let note = |table: &TopTable| {
            table
                .footer_note
                .as_ref()
                .map_or_else(Vec::new, |note| wrap_text("", note, width, Style::new().dim()))
        };

        // Lines that a table needs besides its rows: a blank line, the header and the note.
        let frame = |table: &TopTable| 1 + usize::from(!table.rows.is_empty()) + note(table).len();
        let taken = top_tables.iter().map(frame).sum();
        let shares = allocate_rows_per_table(
            &top_tables.iter().map(|table| table.rows.len()).collect::<Vec<_>>(),
            available_lines.saturating_sub(taken),
        );

        let mut lines = Vec::new();
        for (table, share) in top_tables.iter().zip(shares) {
            lines.push(Line::default());
            let chosen = table.rows.iter().position(|row| self.is_selected(row));
            let first = chosen.map_or(0, |chosen| (chosen + 1).saturating_sub(share));
            if share < table.rows.len() {
                let part = format!("  ({} to {} of {})", first + 1, first + share, table.rows.len());
                lines.push(Line::styled(table.header.clone() + &part, Style::new().bold()));
            } else if share > 0 {
                lines.push(Line::styled(table.header.clone(), Style::new().bold()));
            }

            lines.extend(table.rows.iter().skip(first).take(share).map(|row| {
                let style = if self.is_selected(row) {
                    to_terminal_style(row.style).reversed()
                } else {
                    to_terminal_style(row.style)
                };
                Line::styled(row.rendered_line.clone(), style)
            }));
            lines.extend(note(table));
        }
        lines
    }

    /// Renders the detail view of one row.
    fn render_details(&self, row: &TopRow, width: usize) -> Vec<Line<'static>> {
        let mut lines =
            vec![Line::default(), Line::styled(row.key.clone(), to_terminal_style(row.style).bold())];
        lines.extend(
            row.details
                .iter()
                .flat_map(|(name, value)| wrap_text(&format!("  {name:<18}"), value, width, Style::new())),
        );
        lines
    }

    /// Draws the chart of a row's metric, after a blank line.
    fn draw_chart(&self, row: &TopRow, area: Rect, screen: &mut Buffer) {
        let Some(((name, _), points)) = row.charted_metric.zip(self.chart_samples_by_row.get(&row.key))
        else {
            return;
        };
        let points = points.iter().skip(points.len().saturating_sub(area.width.into()));
        let max = points.clone().copied().fold(0.0, f64::max);
        let lines =
            |first, height| Rect { y: area.y.saturating_add(first), height, ..area }.intersection(area);

        let title = format!("{name}, one column per poll; at most {}", format_thousands(max.round() as u64));
        draw_line(Line::styled(title, Style::new().bold()), lines(1, 1), screen);

        // Rounding up to eighths of a line keeps small values visible.
        let eighths = 8 * CHART_LINES;
        let bars = points.map(|value| (value / max.max(1.0) * f64::from(eighths)).ceil() as u64);
        Sparkline::default().data(bars).max(eighths.into()).render(lines(2, CHART_LINES), screen);
    }
}

/// Draws a line, and marks it if it is truncated. Otherwise a cut-off number could be mistaken for a complete one.
fn draw_line(line: Line<'_>, area: Rect, screen: &mut Buffer) {
    let is_truncated = line.width() > area.width.into();
    line.render(area, screen);
    if is_truncated && !area.is_empty() {
        screen.set_string(area.right() - 1, area.y, "…", Style::new());
    }
}

/// Renders the help screen.
fn render_help() -> Vec<Line<'static>> {
    let line = |text: &'static str| {
        if text.ends_with(':') { Line::styled(text, Style::new().bold()) } else { Line::raw(text) }
    };
    [KEYS_HELP, COLUMNS_HELP]
        .into_iter()
        .flat_map(|part| [""].into_iter().chain(part.lines()))
        .map(line)
        .collect()
}

/// Renders the events, newest first.
fn render_events(overview: &ClusterOverview, width: usize) -> Vec<Line<'static>> {
    let lines = overview.events.iter().rev().flat_map(|event| {
        let tone = match event.kind {
            ClusterEventKind::Good => RowStyle::Good,
            ClusterEventKind::Bad => RowStyle::Bad,
            ClusterEventKind::Plain | ClusterEventKind::Rejected => RowStyle::Plain,
        };
        let moment = format_timestamp(event.at_ms);
        let time = moment.split_once('T').map_or(&*moment, |(_, time)| time);
        wrap_text(&format!("{time}  "), &event.text, width, to_terminal_style(tone))
    });
    lines.collect()
}

/// Renders as many of the newest records as fit into `available_lines` lines, including a blank line and the header.
fn render_records(activity: &LogActivity, available_lines: usize) -> Vec<Line<'static>> {
    let note = activity.records_error.clone().map(|note| Line::styled(note, Style::new().dim()));
    let rows = available_lines.saturating_sub(2 + usize::from(note.is_some()));
    let mut table = RecordTable::default();
    activity.newest_records.iter().rev().take(rows).rev().for_each(|record| table.push(record));
    let mut lines: Vec<_> = table.render_pending().into_iter().map(Line::raw).collect();
    if let Some(header) = lines.first_mut() {
        header.style = Style::new().bold();
    }

    lines.extend(note.filter(|_| rows > 0));
    if !lines.is_empty() {
        lines.insert(0, Line::default());
    }
    lines
}

/// Breaks `text` at spaces into lines of `width` characters. `label` starts the first line, and indents the others.
fn wrap_text(label: &str, text: &str, width: usize, style: Style) -> Vec<Line<'static>> {
    wrap_parts(label, text.split(' '), width, style)
}

/// Like [`wrap_text`], but breaks lines only between `parts`.
fn wrap_parts<'a>(
    label: &str,
    parts: impl Iterator<Item = &'a str>,
    width: usize,
    style: Style,
) -> Vec<Line<'static>> {
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        match lines.last_mut() {
            Some(line) if line.chars().count() + part.chars().count() < width => line.extend([" ", part]),
            Some(_) => lines.push(" ".repeat(label.chars().count()) + part),
            None => lines.push(format!("{label}{part}")),
        }
    }
    lines.into_iter().map(|line| Line::styled(line, style)).collect()
}

fn to_terminal_style(tone: RowStyle) -> Style {
    match tone {
        RowStyle::Plain => Style::new(),
        RowStyle::Good => Style::new().fg(Color::Green),
        RowStyle::Bad => Style::new().fg(Color::Red),
        RowStyle::Faint => Style::new().dim(),
    }
}

/// Returns how many rows each table shows within `available_lines` lines. The brokers have priority, but every
/// non-empty table gets one row.
fn allocate_rows_per_table(rows: &[usize], available_lines: usize) -> Vec<usize> {
    let mut shares: Vec<_> = rows.iter().map(|rows| *rows.min(&1)).collect();
    shares[0] = rows[0].min(shares[0] + available_lines.saturating_sub(shares.iter().sum()));
    while shares.iter().sum::<usize>() < available_lines {
        let Some(next) = (1..rows.len()).filter(|at| shares[*at] < rows[*at]).min_by_key(|at| shares[*at])
        else {
            break;
        };
        shares[next] += 1;
    }
    shares
}

#[cfg(test)]
mod tests {
    use sequor_cli_common::cluster_monitor::{ClusterResourceTables, ConsumerGroupRow};

    use super::*;

    fn sample_overview(at_ms: i64, lags: &[u64]) -> ClusterOverview {
        let group = |(at, lag): (usize, &u64)| ConsumerGroupRow {
            name: format!("g{at:02}"),
            position: 0,
            lag: *lag,
            is_upper_bound: false,
            committed_ms: 0,
            waiting_ms: 0,
            members: 1,
            dead_letters: 0,
            last_error: None,
        };

        let mut lists = ClusterResourceTables::default();
        lists.groups.rows = lags.iter().enumerate().map(group).collect();
        lists.groups.error = None;
        ClusterOverview { at_ms, leader: None, brokers: Vec::new(), lists, events: Vec::new(), failure: None }
    }

    fn draw_to_string(
        view: &mut DashboardState,
        overview: &ClusterOverview,
        width: u16,
        height: u16,
    ) -> String {
        let mut screen = Buffer::empty(Rect::new(0, 0, width, height));
        view.draw(overview, &LogActivity::default(), &mut screen);
        let line = |y| (0..width).map(|x| screen[(x, y)].symbol()).collect::<String>() + "\n";
        (0..height).map(line).collect()
    }

    #[test]
    fn remaining_lines_are_shared_evenly_after_the_brokers() {
        assert_eq!(allocate_rows_per_table(&[3, 50, 2, 50, 0], 13), [3, 4, 2, 4, 0]);
        assert_eq!(allocate_rows_per_table(&[5, 1, 0, 1, 2], 100), [5, 1, 0, 1, 2]);
        assert_eq!(allocate_rows_per_table(&[5, 9, 0, 9, 9], 0), [1, 1, 0, 1, 1]);
    }

    #[test]
    fn long_text_is_wrapped_below_its_label() {
        let lines = wrap_text("at  ", "one two three", 11, Style::new());
        assert_eq!(lines.iter().map(Line::to_string).collect::<Vec<_>>(), ["at  one two", "    three"]);
    }

    #[test]
    fn selection_follows_its_row_and_stays_visible() {
        let mut view = DashboardState::default();
        let all = sample_overview(1, &(0..40).collect::<Vec<_>>());
        assert!(!draw_to_string(&mut view, &all, 80, 24).contains("g30"));
        assert!((0..31).all(|_| view.handle_key(KeyAction::Down, &all, &LogActivity::default())));
        assert!(draw_to_string(&mut view, &all, 80, 24).contains("g30"));

        view.handle_key(KeyAction::Sort, &all, &LogActivity::default());
        let sorted = draw_to_string(&mut view, &all, 80, 24);
        assert!(sorted.find("g39").unwrap() < sorted.find("g30").unwrap(), "{sorted}");

        view.handle_key(KeyAction::ToggleDetails, &all, &LogActivity::default());
        assert!(draw_to_string(&mut view, &all, 80, 24).contains("group g30"));
        assert!(
            draw_to_string(&mut view, &sample_overview(2, &[1]), 80, 24).contains("last commit"),
            "its group is gone"
        );
        assert!(!view.handle_key(KeyAction::Quit, &all, &LogActivity::default()));
    }

    #[test]
    fn detail_view_charts_the_lag_at_any_screen_size() {
        let mut view = DashboardState::default();
        view.handle_key(KeyAction::ToggleDetails, &sample_overview(0, &[0]), &LogActivity::default());
        for (at_ms, lag) in [(1, 0), (2, 4), (2, 4), (3, 48)] {
            for (width, height) in [(1, 1), (3, 2), (200, 3)] {
                draw_to_string(&mut view, &sample_overview(at_ms, &[lag]), width, height);
            }
        }

        let screen = draw_to_string(&mut view, &sample_overview(3, &[48]), 80, 24);
        assert!(
            screen.contains("at most 48") && screen.contains("\n  █ ") && screen.contains("\n ▄█ "),
            "{screen}"
        );
    }
}
