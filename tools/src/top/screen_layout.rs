//! The selection state and the screen layout of `sequor top`.

use std::collections::{BTreeMap, VecDeque};

use ratatui_core::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Style},
    symbols::bar,
    text::Line,
    widgets::Widget as _,
};
use sequor_cli_common::{
    cluster_monitor::{ClusterEventKind, ClusterOverview},
    terminal::{
        humanize::{format_thousands, format_timestamp},
        table::RowStyle,
    },
};

use super::{
    tables::{SortOrder, TopRow, TopTable, headline},
    terminal::KeyAction,
};

/// Number of polls that the chart in the detail view covers.
const CHART_POINTS_MAX: usize = 300;
/// Height of the chart in lines.
const CHART_LINES: usize = 6;
/// Number of lines reserved for events. The tables get the remaining space.
const EVENTS_MIN: usize = 3;
/// The block characters for one cell of the chart, in eighths.
const EIGHTHS: [&str; 9] = [
    " ",
    bar::ONE_EIGHTH,
    bar::ONE_QUARTER,
    bar::THREE_EIGHTHS,
    bar::HALF,
    bar::FIVE_EIGHTHS,
    bar::THREE_QUARTERS,
    bar::SEVEN_EIGHTHS,
    bar::FULL,
];

/// The interactive state of the dashboard: sort order, selection and chart history.
#[derive(Debug, Default)]
pub(super) struct DashboardState {
    order: SortOrder,
    /// The key of the selected row, so that the selection follows the row when the order changes.
    selected: Option<String>,
    shows_details: bool,
    /// The recent values of each row's metric, by row key.
    charts: BTreeMap<String, VecDeque<f64>>,
    last_sample_ms: i64,
}

impl DashboardState {
    /// Handles a key press. Returns false if the user quits.
    pub(super) fn handle_key(&mut self, key: KeyAction, overview: &ClusterOverview) -> bool {
        let top_tables = TopTable::all(overview, self.order);
        let rows: Vec<_> = top_tables
            .iter()
            .enumerate()
            .flat_map(|(at, it)| it.rows.iter().map(move |row| (at, row)))
            .collect();
        let now = rows.iter().position(|(_, row)| self.is_selected(row));
        let next = match (key, now) {
            (KeyAction::Quit, _) => return false,
            (KeyAction::Back, _) if !self.shows_details => None,
            (KeyAction::Sort | KeyAction::Back | KeyAction::Repaint | KeyAction::Suspend, _) => now,
            (_, None) => Some(0),
            (KeyAction::ToggleDetails, _) => now,
            (KeyAction::Up, Some(now)) => Some(now.saturating_sub(1)),
            (KeyAction::Down, Some(now)) => Some((now + 1).min(rows.len() - 1)),
            (KeyAction::NextTable, Some(now)) => {
                rows.iter().position(|(at, _)| *at > rows[now].0).or(Some(0))
            }
        };
        self.selected = next.and_then(|next| rows.get(next)).map(|(_, row)| row.key.clone());
        match key {
            KeyAction::Sort => {
                self.order = if self.order == SortOrder::Name { SortOrder::Urgency } else { SortOrder::Name }
            }
            KeyAction::ToggleDetails => self.shows_details = !self.shows_details,
            KeyAction::Back => self.shows_details = false,
            _ => {}
        }
        true
    }

    fn is_selected(&self, row: &TopRow) -> bool {
        self.selected.as_ref() == Some(&row.key)
    }

    pub(super) fn draw(&mut self, overview: &ClusterOverview, screen: &mut Buffer) {
        let top_tables = TopTable::all(overview, self.order);
        self.record_samples(&top_tables, overview.at_ms);
        let (width, height) = (usize::from(screen.area.width), usize::from(screen.area.height));
        let (tone, text) = headline(overview);
        let mut lines = vec![Line::styled(text, style(tone).bold())];
        let available_lines = height.saturating_sub(2);
        let detail_row = top_tables
            .iter()
            .flat_map(|table| &table.rows)
            .find(|row| self.shows_details && self.is_selected(row));
        self.shows_details = detail_row.is_some();
        lines.extend(match detail_row {
            Some(row) => self.details(row, width),
            None => self.tables(&top_tables, overview, available_lines),
        });
        lines.resize(height.saturating_sub(1), Line::default());
        let enter = if self.shows_details { "back" } else { "details" };
        let order = if self.order == SortOrder::Name { "by name" } else { "by urgency" };
        let keys = format!("↑↓ select  tab next table  enter {enter}  s sorted {order}  q quit");
        lines.push(Line::styled(keys, Style::new().dim()));
        for (y, line) in (0..screen.area.height).zip(lines) {
            let is_truncated = line.width() > width;
            line.render(Rect::new(0, y, screen.area.width, 1), screen);
            if is_truncated {
                // Mark the line as truncated. Otherwise a cut-off number could be mistaken for a complete one.
                screen.set_string(screen.area.width - 1, y, "…", Style::new());
            }
        }
    }

    /// Adds the values of a poll to the charts, once per poll. Drops the charts of rows that no longer exist.
    fn record_samples(&mut self, top_tables: &[TopTable], at_ms: i64) {
        if std::mem::replace(&mut self.last_sample_ms, at_ms) == at_ms {
            return;
        }
        let mut old = std::mem::take(&mut self.charts);
        for row in top_tables.iter().flat_map(|table| &table.rows) {
            let Some((_, value)) = row.chart else { continue };
            let mut points = old.remove(&row.key).unwrap_or_default();
            points.push_back(value);
            points.drain(..points.len().saturating_sub(CHART_POINTS_MAX));
            self.charts.insert(row.key.clone(), points);
        }
    }

    /// Lays out all tables and the newest events in `available_lines` lines.
    fn tables(
        &self,
        top_tables: &[TopTable; 4],
        overview: &ClusterOverview,
        available_lines: usize,
    ) -> Vec<Line<'static>> {
        // Lines that a table needs besides its rows: a blank line, the header and the note. The events also start with
        // a blank line.
        let frame =
            |table: &TopTable| 1 + usize::from(!table.rows.is_empty()) + usize::from(table.note.is_some());
        let taken = top_tables.iter().map(frame).sum::<usize>() + 1 + overview.events.len().min(EVENTS_MIN);
        let shares = allocate_rows(
            top_tables.each_ref().map(|table| table.rows.len()),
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
                let style =
                    if self.is_selected(row) { style(row.style).reversed() } else { style(row.style) };
                Line::styled(row.line.clone(), style)
            }));
            lines.extend(table.note.clone().map(|note| Line::styled(note, Style::new().dim())));
        }
        lines.push(Line::default());
        let newest = overview.events.iter().rev().take(available_lines.saturating_sub(lines.len()));
        lines.extend(newest.map(|event| {
            let tone = match event.kind {
                ClusterEventKind::Good => RowStyle::Good,
                ClusterEventKind::Bad => RowStyle::Bad,
                ClusterEventKind::Plain | ClusterEventKind::Rejected => RowStyle::Plain,
            };
            let moment = format_timestamp(event.at_ms);
            let time = moment.split_once('T').map_or(&*moment, |(_, time)| time);
            Line::styled(format!("{time}  {}", event.text), style(tone))
        }));
        lines
    }

    /// Renders the detail view of one row.
    fn details(&self, row: &TopRow, width: usize) -> Vec<Line<'static>> {
        let mut lines = vec![Line::default(), Line::styled(row.key.clone(), style(row.style).bold())];
        lines.extend(row.details.iter().map(|(name, value)| Line::raw(format!("  {name:<18}{value}"))));
        if let Some(((name, _), points)) = row.chart.zip(self.charts.get(&row.key)) {
            let points: Vec<_> = points.iter().skip(points.len().saturating_sub(width)).copied().collect();
            let max = points.iter().copied().fold(0.0, f64::max);
            let title =
                format!("{name}, one column per poll; at most {}", format_thousands(max.round() as u64));
            lines.extend([Line::default(), Line::styled(title, Style::new().bold())]);
            lines.extend((0..CHART_LINES).rev().map(|line| {
                let eighths = |value: &f64| (value / max.max(1.0) * (8 * CHART_LINES) as f64).ceil() as usize;
                let part = |value| EIGHTHS[eighths(value).saturating_sub(8 * line).min(8)];
                Line::raw(points.iter().map(part).collect::<String>())
            }));
        }
        lines
    }
}

fn style(tone: RowStyle) -> Style {
    match tone {
        RowStyle::Plain => Style::new(),
        RowStyle::Good => Style::new().fg(Color::Green),
        RowStyle::Bad => Style::new().fg(Color::Red),
        RowStyle::Faint => Style::new().dim(),
    }
}

/// Returns how many rows each table shows within `available_lines` lines. The brokers have priority, but every
/// non-empty table gets one row.
fn allocate_rows(rows: [usize; 4], available_lines: usize) -> [usize; 4] {
    let mut shares = rows.map(|rows| rows.min(1));
    shares[0] = rows[0].min(shares[0] + available_lines.saturating_sub(shares.iter().sum()));
    while shares.iter().sum::<usize>() < available_lines {
        let Some(next) = (1..4).filter(|at| shares[*at] < rows[*at]).min_by_key(|at| shares[*at]) else {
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

    fn overview(at_ms: i64, lags: &[u64]) -> ClusterOverview {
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
        (lists.groups.rows, lists.groups.error) = (lags.iter().enumerate().map(group).collect(), None);
        ClusterOverview { at_ms, leader: None, brokers: Vec::new(), lists, events: Vec::new(), failure: None }
    }

    fn drawn(view: &mut DashboardState, overview: &ClusterOverview, width: u16, height: u16) -> String {
        let mut screen = Buffer::empty(Rect::new(0, 0, width, height));
        view.draw(overview, &mut screen);
        let line = |y| (0..width).map(|x| screen[(x, y)].symbol()).collect::<String>() + "\n";
        (0..height).map(line).collect()
    }

    #[test]
    fn remaining_lines_are_shared_evenly_after_the_brokers() {
        assert_eq!(allocate_rows([3, 50, 2, 50], 13), [3, 4, 2, 4]);
        assert_eq!(allocate_rows([5, 1, 0, 1], 100), [5, 1, 0, 1]);
        assert_eq!(allocate_rows([5, 9, 0, 9], 0), [1, 1, 0, 1]);
    }

    #[test]
    fn selection_follows_its_row_and_stays_visible() {
        let (mut view, all) = (DashboardState::default(), overview(1, &(0..40).collect::<Vec<_>>()));
        assert!(!drawn(&mut view, &all, 80, 24).contains("g30"));
        assert!((0..31).all(|_| view.handle_key(KeyAction::Down, &all)));
        assert!(drawn(&mut view, &all, 80, 24).contains("g30"));
        view.handle_key(KeyAction::Sort, &all);
        let sorted = drawn(&mut view, &all, 80, 24);
        assert!(sorted.find("g39").unwrap() < sorted.find("g30").unwrap(), "{sorted}");
        view.handle_key(KeyAction::ToggleDetails, &all);
        assert!(drawn(&mut view, &all, 80, 24).contains("group g30"));
        assert!(drawn(&mut view, &overview(2, &[1]), 80, 24).contains("last commit"), "its group is gone");
        assert!(!view.handle_key(KeyAction::Quit, &all));
    }

    #[test]
    fn detail_view_charts_the_lag_at_any_screen_size() {
        let mut view = DashboardState::default();
        view.handle_key(KeyAction::ToggleDetails, &overview(0, &[0]));
        for (at_ms, lag) in [(1, 0), (2, 4), (2, 4), (3, 48)] {
            for (width, height) in [(1, 1), (3, 2), (200, 3)] {
                drawn(&mut view, &overview(at_ms, &[lag]), width, height);
            }
        }
        let screen = drawn(&mut view, &overview(3, &[48]), 80, 24);
        assert!(
            screen.contains("at most 48") && screen.contains("\n  █ ") && screen.contains("\n ▄█ "),
            "{screen}"
        );
    }
}
