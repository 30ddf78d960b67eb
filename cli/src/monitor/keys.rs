//! Keyboard handling for the monitor.

use super::views::names;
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
    pub fn needs_an_hour(self) -> bool {
        matches!(self, View::Slow | View::Leaders)
    }
}

/// The action that a key press triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// Redraw the screen.
    Draw,
    /// Query the cluster immediately.
    Look,
    /// Exit the monitor.
    Quit,
    /// Exit the monitor as if it had received SIGINT.
    Interrupt,
}

/// The monitor's state that is controlled from the keyboard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The current view.
    pub view: View,
    /// The column to sort by, or `None` to keep the order of the node's response.
    pub sort: Option<usize>,
    /// Whether the row order is reversed.
    pub reverse: bool,
    /// Only rows that contain this text are shown.
    pub find: String,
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
    pub opened: bool,
}

impl Keys {
    /// Creates the initial state.
    pub fn new(interval: Duration) -> Keys {
        Keys {
            view: View::Nodes,
            sort: None,
            reverse: false,
            find: String::new(),
            typing: false,
            paused: false,
            interval,
            help: false,
            row: 0,
            opened: false,
        }
    }

    /// Handles a key event.
    pub fn press(&mut self, key: KeyEvent) -> Then {
        if key.kind == KeyEventKind::Release {
            return Then::Draw;
        }
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => Then::Interrupt,
                _ => Then::Draw,
            };
        }
        if self.typing {
            self.letter(key.code);
            return Then::Draw;
        }
        if self.help {
            self.help = false;
            return Then::Draw;
        }
        match key.code {
            KeyCode::Char('q') => return Then::Quit,
            KeyCode::Char('1') => return self.show(View::Nodes),
            KeyCode::Char('2') => return self.show(View::Daemons),
            KeyCode::Char('3') => return self.show(View::Partitions),
            KeyCode::Char('4') => return self.show(View::Slow),
            KeyCode::Char('5') => return self.show(View::Leaders),
            KeyCode::Char('p') => {
                self.paused = !self.paused;
                if !self.paused {
                    return Then::Look;
                }
            }
            KeyCode::Char('s') => {
                let next = self.sort.map_or(0, |column| column + 1);
                self.sort = (next < names(self.view).len()).then_some(next);
            }
            KeyCode::Char('r') => self.reverse = !self.reverse,
            KeyCode::Char('/') => {
                self.typing = true;
                self.find.clear();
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
                self.find.clear();
                self.opened = false;
            }
            KeyCode::Enter => self.opened = !self.opened,
            KeyCode::Down => self.row += 1,
            KeyCode::Up => self.row = self.row.saturating_sub(1),
            KeyCode::PageDown => self.row += PAGE,
            KeyCode::PageUp => self.row = self.row.saturating_sub(PAGE),
            KeyCode::Home => self.row = 0,
            _ => {}
        }
        Then::Draw
    }

    /// Clamps the selected row to the number of rows.
    pub fn bound_row(&mut self, rows: usize) {
        self.row = self.row.min(rows.saturating_sub(1));
    }

    fn show(&mut self, view: View) -> Then {
        if view == self.view {
            return Then::Draw;
        }
        // The sort order, filter and selection do not carry over to another view.
        *self = Keys { view, paused: self.paused, ..Keys::new(self.interval) };
        Then::Look
    }

    fn letter(&mut self, code: KeyCode) {
        match code {
            KeyCode::Char(letter) => self.find.push(letter),
            KeyCode::Backspace => drop(self.find.pop()),
            KeyCode::Enter => self.typing = false,
            KeyCode::Esc => {
                self.typing = false;
                self.find.clear();
            }
            _ => {}
        }
        self.row = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> Keys {
        Keys::new(Duration::from_secs(2))
    }

    fn press(keys: &mut Keys, code: KeyCode) -> Then {
        keys.press(KeyEvent::new(code, KeyModifiers::NONE))
    }

    fn write(keys: &mut Keys, text: &str) {
        for letter in text.chars() {
            press(keys, KeyCode::Char(letter));
        }
    }

    #[test]
    fn a_number_shows_a_view_and_asks_for_it() {
        let mut keys = keys();
        write(&mut keys, "s/x");
        press(&mut keys, KeyCode::Enter);
        assert_eq!(press(&mut keys, KeyCode::Char('4')), Then::Look);
        assert_eq!((keys.view, keys.sort, &*keys.find), (View::Slow, None, ""), "switching views should reset the sort order and the filter");
        assert_eq!(press(&mut keys, KeyCode::Char('4')), Then::Draw);
    }

    #[test]
    fn sorting_goes_through_all_columns_and_back() {
        let mut keys = keys();
        let mut seen = Vec::new();
        for _ in 0..6 {
            press(&mut keys, KeyCode::Char('s'));
            seen.push(keys.sort);
        }
        assert_eq!(seen, [Some(0), Some(1), Some(2), Some(3), Some(4), None], "the node table has five columns");
    }

    #[test]
    fn letters_of_a_search_do_nothing_else() {
        let mut keys = keys();
        write(&mut keys, "/qp2");
        assert_eq!((&*keys.find, keys.typing), ("qp2", true));
        press(&mut keys, KeyCode::Backspace);
        press(&mut keys, KeyCode::Enter);
        assert_eq!((&*keys.find, keys.typing), ("qp", false));
        assert_eq!((keys.view, keys.paused), (View::Nodes, false));
        press(&mut keys, KeyCode::Esc);
        assert_eq!(keys.find, "");
        assert_eq!(press(&mut keys, KeyCode::Char('q')), Then::Quit);
        // Ctrl-C also works while a filter is being typed.
        write(&mut keys, "/");
        let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(keys.press(interrupt), Then::Interrupt);
    }

    #[test]
    fn the_interval_has_a_shortest_and_a_longest() {
        let mut keys = Keys::new(Duration::from_millis(1_500));
        press(&mut keys, KeyCode::Char('+'));
        assert_eq!(keys.interval, Duration::from_secs(2));
        press(&mut keys, KeyCode::Char('-'));
        assert_eq!(keys.interval, Duration::from_secs(1));
        write(&mut keys, "----------");
        assert_eq!(keys.interval, Duration::from_millis(250));
        write(&mut keys, "++++++++++");
        assert_eq!(keys.interval, Duration::from_secs(60));
    }

    #[test]
    fn the_end_of_a_pause_asks_at_once() {
        let mut keys = keys();
        assert_eq!(press(&mut keys, KeyCode::Char('p')), Then::Draw);
        assert!(keys.paused);
        assert_eq!(press(&mut keys, KeyCode::Char('p')), Then::Look);
    }
}
