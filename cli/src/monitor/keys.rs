//! What the keys of the monitor do.

use super::views::names;
use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use std::time::Duration;

/// The intervals that `+` and `-` choose from.
const INTERVALS_MS: [u64; 8] = [250, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000];
/// Rows that a page key moves by.
const PAGE: usize = 10;

/// What is shown above the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// The members, as the guide draws them.
    Nodes,
    /// The daemons of all nodes.
    Daemons,
    /// The partitions.
    Partitions,
    /// The slowest requests of the last hour.
    Slow,
    /// The changes of leader of the last hour.
    Leaders,
}

impl View {
    /// Whether it shows more than the last minutes.
    pub fn needs_an_hour(self) -> bool {
        matches!(self, View::Slow | View::Leaders)
    }
}

/// What follows from a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// The screen is drawn again.
    Draw,
    /// The nodes are asked at once.
    Look,
    /// The monitor ends.
    Quit,
    /// The monitor ends as by a signal.
    Interrupt,
}

/// What the keys have chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The view.
    pub view: View,
    /// The column by which rows are sorted; `None`: they stand as the node tells them.
    pub sort: Option<usize>,
    /// Whether the last row stands first.
    pub reverse: bool,
    /// Only rows with this text are shown.
    pub find: String,
    /// Whether keys are letters of that text.
    pub typing: bool,
    /// Whether nobody is asked.
    pub paused: bool,
    /// Time between two looks.
    pub interval: Duration,
    /// Whether the help is shown.
    pub help: bool,
    /// The chosen row of the slow requests; of other views the first one that is shown.
    pub row: usize,
    /// Whether the steps of the chosen request are shown.
    pub opened: bool,
}

impl Keys {
    /// Before any key.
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

    /// Does what a key stands for.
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

    /// Keeps the chosen row among those that there are.
    pub fn bound_row(&mut self, rows: usize) {
        self.row = self.row.min(rows.saturating_sub(1));
    }

    fn show(&mut self, view: View) -> Then {
        if view == self.view {
            return Then::Draw;
        }
        // Columns and rows of the other view have nothing to do with these.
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
        assert_eq!((keys.view, keys.sort, &*keys.find), (View::Slow, None, ""), "as it was never sorted");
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
        assert_eq!(seen, [Some(0), Some(1), Some(2), Some(3), Some(4), None], "the guide's table has five");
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
        // Also within a search.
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
