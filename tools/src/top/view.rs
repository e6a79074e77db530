//! What the user of `sequor top` has chosen, and where everything is on the screen.

use std::collections::{BTreeMap, VecDeque};

use ratatui_core::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Style},
    symbols::bar,
    text::Line,
    widgets::Widget as _,
};

use super::{
    sheet::{Order, Row, Sheet, headline},
    terminal::Key,
};
use sequor_cli_common::{overview::{Mood, Overview}, terminal::{table::Tone, words::{grouped, moment}}};

/// Rounds of which a closer look shows the course. Count.
const ROUNDS_MAX: usize = 300;
/// Lines of that curve. Count.
const CURVE_LINES: usize = 6;
/// Events that are shown before the tables get more room. Count.
const EVENTS_MIN: usize = 3;
/// A part of a line of that curve, by eighths.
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

/// See the file's header.
#[derive(Debug, Default)]
pub(super) struct View {
    order: Order,
    /// What the chosen row is about. So the choice stays with it when the rows change places.
    chosen: Option<String>,
    is_close: bool,
    /// The course of each row's figure, and the moment of the last round in it.
    curves: BTreeMap<String, VecDeque<f64>>,
    noted_ms: i64,
}

impl View {
    /// Takes a key. False if the user wants to leave.
    pub(super) fn press(&mut self, key: Key, overview: &Overview) -> bool {
        let sheets = Sheet::all(overview, self.order);
        let rows: Vec<_> =
            sheets.iter().enumerate().flat_map(|(at, it)| it.rows.iter().map(move |row| (at, row))).collect();
        let now = rows.iter().position(|(_, row)| self.is_chosen(row));
        let next = match (key, now) {
            (Key::Leave, _) => return false,
            (Key::Back, _) if !self.is_close => None,
            (Key::Sort | Key::Back | Key::Repaint | Key::Suspend, _) => now,
            (_, None) => Some(0),
            (Key::Closer, _) => now,
            (Key::Up, Some(now)) => Some(now.saturating_sub(1)),
            (Key::Down, Some(now)) => Some((now + 1).min(rows.len() - 1)),
            (Key::NextTable, Some(now)) => rows.iter().position(|(at, _)| *at > rows[now].0).or(Some(0)),
        };
        self.chosen = next.and_then(|next| rows.get(next)).map(|(_, row)| row.about.clone());
        match key {
            Key::Sort => self.order = if self.order == Order::Name { Order::Urgency } else { Order::Name },
            Key::Closer => self.is_close = !self.is_close,
            Key::Back => self.is_close = false,
            _ => {}
        }
        true
    }

    fn is_chosen(&self, row: &Row) -> bool {
        self.chosen.as_ref() == Some(&row.about)
    }

    pub(super) fn draw(&mut self, overview: &Overview, screen: &mut Buffer) {
        let sheets = Sheet::all(overview, self.order);
        self.note(&sheets, overview.at_ms);
        let (width, height) = (usize::from(screen.area.width), usize::from(screen.area.height));
        let (tone, text) = headline(overview);
        let mut lines = vec![Line::styled(text, style(tone).bold())];
        let room = height.saturating_sub(2);
        let close =
            sheets.iter().flat_map(|sheet| &sheet.rows).find(|row| self.is_close && self.is_chosen(row));
        self.is_close = close.is_some();
        lines.extend(match close {
            Some(row) => self.closer(row, width),
            None => self.tables(&sheets, overview, room),
        });
        lines.resize(height.saturating_sub(1), Line::default());
        let enter = if self.is_close { "back" } else { "look closer" };
        let order = if self.order == Order::Name { "by name" } else { "by urgency" };
        let keys = format!("↑↓ choose  tab next table  enter {enter}  s sorted {order}  q leave");
        lines.push(Line::styled(keys, Style::new().dim()));
        for (y, line) in (0..screen.area.height).zip(lines) {
            let is_cut = line.width() > width;
            line.render(Rect::new(0, y, screen.area.width, 1), screen);
            if is_cut {
                // Else the beginning of a number would pass for all of it.
                screen.set_string(screen.area.width - 1, y, "…", Style::new());
            }
        }
    }

    /// Adds a round to the curves, once. Those of rows that are gone are forgotten.
    fn note(&mut self, sheets: &[Sheet], at_ms: i64) {
        if std::mem::replace(&mut self.noted_ms, at_ms) == at_ms {
            return;
        }
        let mut old = std::mem::take(&mut self.curves);
        for row in sheets.iter().flat_map(|sheet| &sheet.rows) {
            let Some((_, figure)) = row.curve else { continue };
            let mut curve = old.remove(&row.about).unwrap_or_default();
            curve.push_back(figure);
            curve.drain(..curve.len().saturating_sub(ROUNDS_MAX));
            self.curves.insert(row.about.clone(), curve);
        }
    }

    /// All tables, and the newest events, in so many lines.
    fn tables(&self, sheets: &[Sheet; 4], overview: &Overview, room: usize) -> Vec<Line<'static>> {
        // An empty line before each table and before the events.
        let frame =
            |sheet: &Sheet| 1 + usize::from(!sheet.rows.is_empty()) + usize::from(sheet.note.is_some());
        let taken = sheets.iter().map(frame).sum::<usize>() + 1 + overview.events.len().min(EVENTS_MIN);
        let shares = shares(sheets.each_ref().map(|sheet| sheet.rows.len()), room.saturating_sub(taken));
        let mut lines = Vec::new();
        for (sheet, share) in sheets.iter().zip(shares) {
            lines.push(Line::default());
            let chosen = sheet.rows.iter().position(|row| self.is_chosen(row));
            let first = chosen.map_or(0, |chosen| (chosen + 1).saturating_sub(share));
            if share < sheet.rows.len() {
                let part = format!("  ({} to {} of {})", first + 1, first + share, sheet.rows.len());
                lines.push(Line::styled(sheet.head.clone() + &part, Style::new().bold()));
            } else if share > 0 {
                lines.push(Line::styled(sheet.head.clone(), Style::new().bold()));
            }
            lines.extend(sheet.rows.iter().skip(first).take(share).map(|row| {
                let style = if self.is_chosen(row) { style(row.tone).reversed() } else { style(row.tone) };
                Line::styled(row.line.clone(), style)
            }));
            lines.extend(sheet.note.clone().map(|note| Line::styled(note, Style::new().dim())));
        }
        lines.push(Line::default());
        let newest = overview.events.iter().rev().take(room.saturating_sub(lines.len()));
        lines.extend(newest.map(|event| {
            let tone = match event.mood {
                Mood::Good => Tone::Good,
                Mood::Bad => Tone::Bad,
                Mood::Plain | Mood::Refused => Tone::Plain,
            };
            let moment = moment(event.at_ms);
            let time = moment.split_once('T').map_or(&*moment, |(_, time)| time);
            Line::styled(format!("{time}  {}", event.text), style(tone))
        }));
        lines
    }

    /// All that is known of one row.
    fn closer(&self, row: &Row, width: usize) -> Vec<Line<'static>> {
        let mut lines = vec![Line::default(), Line::styled(row.about.clone(), style(row.tone).bold())];
        lines.extend(row.facts.iter().map(|(name, value)| Line::raw(format!("  {name:<18}{value}"))));
        if let Some(((name, _), curve)) = row.curve.zip(self.curves.get(&row.about)) {
            let curve: Vec<_> = curve.iter().skip(curve.len().saturating_sub(width)).copied().collect();
            let most = curve.iter().copied().fold(0.0, f64::max);
            let title = format!("{name}, a column for each round; at most {}", grouped(most.round() as u64));
            lines.extend([Line::default(), Line::styled(title, Style::new().bold())]);
            lines.extend((0..CURVE_LINES).rev().map(|line| {
                let eighths =
                    |figure: &f64| (figure / most.max(1.0) * (8 * CURVE_LINES) as f64).ceil() as usize;
                let part = |figure| EIGHTHS[eighths(figure).saturating_sub(8 * line).min(8)];
                Line::raw(curve.iter().map(part).collect::<String>())
            }));
        }
        lines
    }
}

fn style(tone: Tone) -> Style {
    match tone {
        Tone::Plain => Style::new(),
        Tone::Good => Style::new().fg(Color::Green),
        Tone::Bad => Style::new().fg(Color::Red),
        Tone::Faint => Style::new().dim(),
    }
}

/// How many rows each table shows, in so many lines. The brokers come first. Each table gets a row in any case.
fn shares(rows: [usize; 4], room: usize) -> [usize; 4] {
    let mut shares = rows.map(|rows| rows.min(1));
    shares[0] = rows[0].min(shares[0] + room.saturating_sub(shares.iter().sum()));
    while shares.iter().sum::<usize>() < room {
        let Some(next) = (1..4).filter(|at| shares[*at] < rows[*at]).min_by_key(|at| shares[*at]) else {
            break;
        };
        shares[next] += 1;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;
    use sequor_cli_common::overview::{Group, Lists};

    fn overview(at_ms: i64, lags: &[u64]) -> Overview {
        let group = |(at, lag): (usize, &u64)| Group {
            name: format!("g{at:02}"),
            position: 0,
            lag: *lag,
            at_most: false,
            committed_ms: 0,
            waiting_ms: 0,
            members: 1,
            set_aside: 0,
            fault: None,
        };
        let mut lists = Lists::default();
        (lists.groups.rows, lists.groups.trouble) = (lags.iter().enumerate().map(group).collect(), None);
        Overview { at_ms, leader: None, brokers: Vec::new(), lists, events: Vec::new(), failure: None }
    }

    fn drawn(view: &mut View, overview: &Overview, width: u16, height: u16) -> String {
        let mut screen = Buffer::empty(Rect::new(0, 0, width, height));
        view.draw(overview, &mut screen);
        let line = |y| (0..width).map(|x| screen[(x, y)].symbol()).collect::<String>() + "\n";
        (0..height).map(line).collect()
    }

    #[test]
    fn long_tables_share_what_the_brokers_leave() {
        assert_eq!(shares([3, 50, 2, 50], 13), [3, 4, 2, 4]);
        assert_eq!(shares([5, 1, 0, 1], 100), [5, 1, 0, 1]);
        assert_eq!(shares([5, 9, 0, 9], 0), [1, 1, 0, 1]);
    }

    #[test]
    fn the_choice_stays_with_its_row_and_on_the_screen() {
        let (mut view, all) = (View::default(), overview(1, &(0..40).collect::<Vec<_>>()));
        assert!(!drawn(&mut view, &all, 80, 24).contains("g30"));
        assert!((0..31).all(|_| view.press(Key::Down, &all)));
        assert!(drawn(&mut view, &all, 80, 24).contains("g30"));
        view.press(Key::Sort, &all);
        let sorted = drawn(&mut view, &all, 80, 24);
        assert!(sorted.find("g39").unwrap() < sorted.find("g30").unwrap(), "{sorted}");
        view.press(Key::Closer, &all);
        assert!(drawn(&mut view, &all, 80, 24).contains("group g30"));
        assert!(drawn(&mut view, &overview(2, &[1]), 80, 24).contains("last commit"), "its group is gone");
        assert!(!view.press(Key::Leave, &all));
    }

    #[test]
    fn a_closer_look_shows_a_growing_lag_on_a_screen_of_any_size() {
        let mut view = View::default();
        view.press(Key::Closer, &overview(0, &[0]));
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
