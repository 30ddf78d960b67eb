//! Human-readable formatting of tables, numbers, sizes and durations.

pub use mareedb_api::size::show as size;
use unicode_width::UnicodeWidthStr;

/// Formats rows with their columns aligned by display width. The last column is not padded.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns)
        .map(|at| rows.iter().filter_map(|row| row.get(at)).map(|cell| cell.width()).max().unwrap_or(0))
        .collect();
    let mut out = String::new();
    for row in rows {
        let mut line = String::new();
        for (at, cell) in row.iter().enumerate() {
            line.push_str(cell);
            if at + 1 < row.len() {
                line.push_str(&" ".repeat(widths[at] - cell.width() + 2));
            }
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

/// Formats a number with thousands separators, such as 14,203.
pub fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats milliseconds as a duration, such as 340 ms, 1.9 s, 12 s, 3 min or 2 h 5 min.
pub fn ago(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 if !(ms / 100).is_multiple_of(10) => {
            format!("{}.{} s", ms / 1_000, ms / 100 % 10)
        }
        1_000..60_000 => format!("{} s", ms / 1_000),
        60_000..3_600_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h {} min", ms / 3_600_000, ms % 3_600_000 / 60_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_by_display_width() {
        let rows = vec![vec!["★ a".into(), "b".into()], vec!["ccc".into(), "d".into()]];
        assert_eq!(aligned(&rows), "★ a  b\nccc  d\n");
    }

    #[test]
    fn numbers_are_human_readable() {
        assert_eq!(thousands(14_203), "14,203");
        assert_eq!(thousands(7), "7");
        assert_eq!(thousands(1_000_000), "1,000,000");
        assert_eq!(ago(7_500_000), "2 h 5 min");
        let seconds = [1_000, 1_940, 9_999, 59_999].map(ago);
        assert_eq!(seconds, ["1 s", "1.9 s", "9.9 s", "59 s"]);
    }
}
