//! Keyboard handling for the monitor.

use super::views::headers;
use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use std::time::Duration;

/// The intervals that `+` and `-` choose from.
const INTERVALS_MS: [u64; 8] = [250, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000];
/// Number of rows that Page Up and Page Down move by.
const PAGE: usize = 10;

/// The table shown above the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// The members, in the layout of the clustering guide.
    Nodes,
    /// The daemons of all nodes.
    Daemons,
    /// The partitions.
    Partitions,
    /// The slowest requests of the last hour.
    Slow,
    /// The leader changes of the last hour.
    Leaders,
}

impl View {
    /// Returns whether the view needs the history of the last hour.
    pub fn needs_hour_history(self) -> bool {
        matches!(self, View::Slow | View::Leaders)
    }
}

/// The action that a key press triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Redraw the screen.
    Draw,
    /// Query the cluster immediately.
    Refresh,
    /// Exit the monitor.
    Quit,
    /// Exit the monitor as if it had received SIGINT.
    Interrupt,
}

/// The monitor's state that is controlled from the keyboard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Controls {
    /// The current view.
    pub view: View,
    /// The column to sort by, or `None` to keep the order of the node's response.
    pub sort: Option<usize>,
    /// Whether the row order is reversed.
    pub reverse: bool,
    /// Only rows that contain this text are shown.
    pub filter: String,
    /// Whether key presses edit the filter text.
    pub typing: bool,
    /// Whether automatic refreshes are paused.
    pub paused: bool,
    /// Time between refreshes.
    pub interval: Duration,
    /// Whether the help is shown.
    pub help: bool,
    /// The selected row in views whose rows have details, or the first visible row in other views.
    pub row: usize,
    /// Whether the details of the selected row are shown.
    pub expanded: bool,
}

impl Controls {
    /// Creates the initial state.
    pub fn new(interval: Duration) -> Controls {
        Controls {
            view: View::Nodes,
            sort: None,
            reverse: false,
            filter: String::new(),
            typing: false,
            paused: false,
            interval,
            help: false,
            row: 0,
            expanded: false,
        }
    }

    /// Handles a key event.
    pub fn press(&mut self, key: KeyEvent) -> Action {
        if key.kind == KeyEventKind::Release {
            return Action::Draw;
        }
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => Action::Interrupt,
                _ => Action::Draw,
            };
        }
        if self.typing {
            self.edit_filter(key.code);
            return Action::Draw;
        }
        if self.help {
            self.help = false;
            return Action::Draw;
        }
        match key.code {
            KeyCode::Char('q') => return Action::Quit,
            KeyCode::Char('1') => return self.show(View::Nodes),
            KeyCode::Char('2') => return self.show(View::Daemons),
            KeyCode::Char('3') => return self.show(View::Partitions),
            KeyCode::Char('4') => return self.show(View::Slow),
            KeyCode::Char('5') => return self.show(View::Leaders),
            KeyCode::Char('p') => {
                self.paused = !self.paused;
                if !self.paused {
                    return Action::Refresh;
                }
            }
            KeyCode::Char('s') => {
                let next = self.sort.map_or(0, |column| column + 1);
                self.sort = (next < headers(self.view).len()).then_some(next);
            }
            KeyCode::Char('r') => self.reverse = !self.reverse,
            KeyCode::Char('/') => {
                self.typing = true;
                self.filter.clear();
            }
            KeyCode::Char('+') => {
                let longer = INTERVALS_MS.map(Duration::from_millis).into_iter();
                let mut longer = longer.filter(|other| *other > self.interval);
                self.interval = longer.next().unwrap_or(self.interval);
            }
            KeyCode::Char('-') => {
                let mut shorter = INTERVALS_MS.map(Duration::from_millis).into_iter();
                let shorter = shorter.rfind(|other| *other < self.interval);
                self.interval = shorter.unwrap_or(self.interval);
            }
            KeyCode::Char('?' | 'h') => self.help = true,
            KeyCode::Esc => {
                self.filter.clear();
                self.expanded = false;
            }
            KeyCode::Enter => self.expanded = !self.expanded,
            KeyCode::Down => self.row += 1,
            KeyCode::Up => self.row = self.row.saturating_sub(1),
            KeyCode::PageDown => self.row += PAGE,
            KeyCode::PageUp => self.row = self.row.saturating_sub(PAGE),
            KeyCode::Home => self.row = 0,
            _ => {}
        }
        Action::Draw
    }

    /// Clamps the selected row to the number of rows.
    pub fn clamp_row(&mut self, rows: usize) {
        self.row = self.row.min(rows.saturating_sub(1));
    }

    fn show(&mut self, view: View) -> Action {
        if view == self.view {
            return Action::Draw;
        }
        // The sort order, filter and selection do not carry over to another view.
        *self = Controls { view, paused: self.paused, ..Controls::new(self.interval) };
        Action::Refresh
    }

    fn edit_filter(&mut self, code: KeyCode) {
        match code {
            KeyCode::Char(letter) => self.filter.push(letter),
            KeyCode::Backspace => drop(self.filter.pop()),
            KeyCode::Enter => self.typing = false,
            KeyCode::Esc => {
                self.typing = false;
                self.filter.clear();
            }
            _ => {}
        }
        self.row = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn controls() -> Controls {
        Controls::new(Duration::from_secs(2))
    }

    fn press(controls: &mut Controls, code: KeyCode) -> Action {
        controls.press(KeyEvent::new(code, KeyModifiers::NONE))
    }

    fn write(controls: &mut Controls, text: &str) {
        for letter in text.chars() {
            press(controls, KeyCode::Char(letter));
        }
    }

    #[test]
    fn number_key_switches_view_and_refreshes() {
        let mut controls = controls();
        write(&mut controls, "s/x");
        press(&mut controls, KeyCode::Enter);
        assert_eq!(press(&mut controls, KeyCode::Char('4')), Action::Refresh);
        assert_eq!(
            (controls.view, controls.sort, &*controls.filter),
            (View::Slow, None, ""),
            "switching views should reset the sort order and the filter"
        );
        assert_eq!(press(&mut controls, KeyCode::Char('4')), Action::Draw);
    }

    #[test]
    fn sorting_cycles_through_all_columns() {
        let mut controls = controls();
        let mut seen = Vec::new();
        for _ in 0..6 {
            press(&mut controls, KeyCode::Char('s'));
            seen.push(controls.sort);
        }
        assert_eq!(seen, [Some(0), Some(1), Some(2), Some(3), Some(4), None], "the node table has five columns");
    }

    #[test]
    fn typing_a_filter_triggers_no_shortcuts() {
        let mut controls = controls();
        write(&mut controls, "/qp2");
        assert_eq!((&*controls.filter, controls.typing), ("qp2", true));
        press(&mut controls, KeyCode::Backspace);
        press(&mut controls, KeyCode::Enter);
        assert_eq!((&*controls.filter, controls.typing), ("qp", false));
        assert_eq!((controls.view, controls.paused), (View::Nodes, false));
        press(&mut controls, KeyCode::Esc);
        assert_eq!(controls.filter, "");
        assert_eq!(press(&mut controls, KeyCode::Char('q')), Action::Quit);
        // Ctrl-C also works while a filter is being typed.
        write(&mut controls, "/");
        let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(controls.press(interrupt), Action::Interrupt);
    }

    #[test]
    fn interval_is_bounded() {
        let mut controls = Controls::new(Duration::from_millis(1_500));
        press(&mut controls, KeyCode::Char('+'));
        assert_eq!(controls.interval, Duration::from_secs(2));
        press(&mut controls, KeyCode::Char('-'));
        assert_eq!(controls.interval, Duration::from_secs(1));
        write(&mut controls, "----------");
        assert_eq!(controls.interval, Duration::from_millis(250));
        write(&mut controls, "++++++++++");
        assert_eq!(controls.interval, Duration::from_secs(60));
    }

    #[test]
    fn resuming_refreshes_immediately() {
        let mut controls = controls();
        assert_eq!(press(&mut controls, KeyCode::Char('p')), Action::Draw);
        assert!(controls.paused);
        assert_eq!(press(&mut controls, KeyCode::Char('p')), Action::Refresh);
    }
}
