//! CSV for spreadsheets. A cell that a spreadsheet would interpret as a number, date or formula is escaped with a
//! leading apostrophe, which an import removes.

use super::{Entries, Entry, byte_strings, decode_on_expiry, encoding_of};
use mareedb_api::rest::{self, Encoding};
use mareedb_api::{time, v1};
use std::collections::VecDeque;
use std::io::BufRead;

/// The header row. Excel needs the byte-order mark to read the file as UTF-8.
pub const HEADER: &str =
    "\u{feff}key,value,encoding,modified,version,expires,on_expiry,lease,create_revision,mod_revision,by\r\n";
/// Maximum number of characters in a spreadsheet cell.
const CELL_MAX: usize = 32_767;
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// Returns whether a spreadsheet might alter `text`, or whether `text` looks as if it were already escaped.
fn needs_escape(text: &str) -> bool {
    let text = text.trim_start_matches('\'');
    let word = text.trim().to_lowercase();
    let is_date = MONTHS.iter().any(|month| word.starts_with(month))
        && word.ends_with(|it: char| it.is_ascii_digit())
        && word.len() <= 20;
    text.starts_with(|first: char| first.is_numeric() || first.is_whitespace() || "=+-@.,($#%€£¥".contains(first))
        || matches!(&*word, "true" | "false")
        || is_date
}

/// Returns whether `text` contains a formula that becomes its own cell if a spreadsheet splits lines at semicolons or
/// tabs. Quoting does not prevent this.
fn hides_formula(text: &[u8]) -> bool {
    let later_parts = text.split(|byte| b";\t\n".contains(byte)).skip(1);
    later_parts.filter_map(|part| part.iter().find(|byte| !b" \"".contains(byte))).any(|first| b"=+-@".contains(first))
}

fn escape(text: String) -> String {
    if needs_escape(&text) { format!("'{text}") } else { text }
}

fn unescape(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|text| needs_escape(text)).unwrap_or(cell)
}

/// Appends the row for an item. Returns whether every field fits in a spreadsheet cell.
pub fn write(out: &mut Vec<u8>, item: &v1::Item) -> Result<bool, String> {
    let failed = |error: &dyn std::fmt::Display| error.to_string();
    let (encoding, name) = match byte_strings(item).any(|text| hides_formula(text)) {
        true => (Encoding::Base64, "base64"),
        false => encoding_of(item),
    };
    // This pattern has no `..`, so that a new field of an item cannot go without a column.
    let rest::Item { key, value, create_revision, mod_revision, version, expires_unix_ms, lease, on_expiry, by } =
        rest::Item::from_proto(item, encoding).map_err(|error| failed(&error))?;
    let on_expiry = on_expiry.map(|put| serde_json::to_string(&put)).transpose().map_err(|error| failed(&error))?;
    // A spreadsheet would round these numbers to 15 digits.
    let id = |number: rest::Decimal| escape(number.0.to_string());
    let row = [
        escape(key),
        escape(value),
        name.into(),
        time::show(time::of_revision(mod_revision.0)),
        version.to_string(),
        expires_unix_ms.map(time::show).unwrap_or_default(),
        on_expiry.unwrap_or_default(),
        lease.map(id).unwrap_or_default(),
        id(create_revision),
        id(mod_revision),
        escape(by),
    ];
    let mut writer = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).buffer_capacity(256).from_writer(out);
    writer.write_record(&row).map_err(|error| failed(&error))?;
    writer.flush().map_err(|error| failed(&error))?;
    Ok(row.iter().all(|cell| cell.chars().count() <= CELL_MAX))
}

/// The column layout, derived from the header row.
struct Columns {
    key: usize,
    value: usize,
    encoding: Option<usize>,
    ttl_ms: Option<usize>,
    expires: Option<usize>,
    on_expiry: Option<usize>,
    count: usize,
    /// Encoding for rows that do not specify one.
    default_encoding: Encoding,
    /// Whether a space follows every separator in the header. Such spaces are then treated as padding.
    is_padded: bool,
    /// Whether a space precedes every separator in the header. Such spaces are then treated as padding.
    is_padded_before: bool,
}

/// Labels that spreadsheets use for a totals row.
const TOTALS: [&str; 12] = [
    "total",
    "totals",
    "subtotal",
    "sum",
    "summe",
    "gesamt",
    "gesamtergebnis",
    "ergebnis",
    "totale",
    "totaal",
    "somme",
    "suma",
];

/// Describes a row that appears to be something other than a key-value pair.
fn non_data_row_kind(key: &str, value: &str, follows_gap: bool) -> Option<&'static str> {
    let key = key.trim_matches(|it: char| it.is_whitespace() || ":\u{feff}".contains(it)).to_lowercase();
    let mut words = key.split_whitespace();
    if key == "key" && value.trim().eq_ignore_ascii_case("value") {
        Some("a repeated header")
    } else if [words.next(), words.next_back()].into_iter().flatten().any(|word| TOTALS.contains(&word)) {
        Some("a total")
    } else {
        (follows_gap && value.trim().is_empty()).then_some("a title or a note")
    }
}

/// Parses a whole number, including spreadsheet notations such as `600.0` and `6E+05`.
fn whole_number(text: &str) -> Option<u64> {
    let exact = |number: &f64| number.fract() == 0.0 && (0.0..1e15).contains(number);
    text.parse().ok().or_else(|| format!("{:.0}", text.parse().ok().filter(exact)?).parse().ok())
}

impl Columns {
    /// Parses a row. `follows_gap` indicates whether the previous row was empty.
    fn entry(&self, line: u64, row: &csv::ByteRecord, follows_gap: bool) -> Result<Entry, String> {
        let cells: Result<Vec<&str>, _> = row.iter().map(std::str::from_utf8).collect();
        let mut cells = cells.map_err(|_| "the row is not valid UTF-8: save the file as CSV in UTF-8")?;
        for cell in cells.iter_mut().skip(1).filter(|_| self.is_padded) {
            if cell.starts_with(' ') && cell.trim_start_matches(' ').starts_with('"') {
                return Err("unexpected space between a separator and a quote: remove it".into());
            }
            *cell = cell.trim_start_matches(' ');
        }
        if self.is_padded_before {
            cells.iter_mut().rev().skip(1).for_each(|cell| *cell = cell.trim_end_matches(' '));
        }
        if let [only] = cells[..] {
            let only: String = only.chars().take(100).collect();
            return Err(format!(
                "the row '{}' has only one cell: delete it if it is a title or a note",
                only.escape_debug()
            ));
        }
        if cells.len() <= self.key.max(self.value) || cells.iter().skip(self.count).any(|cell| !cell.is_empty()) {
            return Err(format!(
                "the row has {} cells, but the header has {}: quote any cell that contains a separator or a quote",
                cells.len(),
                self.count
            ));
        }
        let optional = |at: Option<usize>| cells.get(at?).map(|cell| cell.trim()).filter(|cell| !cell.is_empty());
        let encoding_name = optional(self.encoding).map(str::to_lowercase).filter(|name| name != "encoding");
        // Every exported row specifies its encoding, so this heuristic never rejects one.
        if let Some(kind) =
            non_data_row_kind(cells[self.key], cells[self.value], follows_gap).filter(|_| encoding_name.is_none())
        {
            return Err(format!(
                "the row '{}' looks like {kind}: delete it. If it is a key, enter utf8 for this row in a column \
                 named encoding",
                cells[self.key].trim_start_matches('\u{feff}').escape_debug()
            ));
        }
        let encoding = match encoding_name.as_deref() {
            None => self.default_encoding,
            Some("utf8" | "utf-8" | "text") => Encoding::Utf8,
            Some("base64") => Encoding::Base64,
            Some(other) => return Err(format!("unknown encoding '{other}': expected utf8 or base64")),
        };
        let bytes = |at: usize, field| {
            encoding
                .read(unescape(cells[at]))
                .map_err(|_| format!("the encoding is base64, but the {field} is not valid base64"))
        };
        let ttl_ms = optional(self.ttl_ms)
            .map(|ms| whole_number(ms).ok_or_else(|| format!("invalid ttl_ms '{ms}': expected a whole number")));
        // As in the API, 0 means no expiry.
        let expires = optional(self.expires).filter(|text| *text != "0");
        let expires = expires.map(|text| time::parse(text).map_err(|error| format!("expires: {error}")));
        let on_expiry = optional(self.on_expiry).map(|text| match serde_json::from_str(text) {
            Ok(put) => decode_on_expiry(&put, encoding),
            Err(_) => Err(r#"invalid on_expiry: expected an object such as {"key": "a", "value": "1"}"#.into()),
        });
        Ok(Entry {
            line,
            is_etcd: false,
            key: bytes(self.key, "key")?,
            value: bytes(self.value, "value")?,
            ttl_ms: ttl_ms.transpose()?.filter(|ms| *ms != 0),
            expires_unix_ms: expires.transpose()?,
            on_expiry: on_expiry.transpose()?,
        })
    }
}

/// Describes a problem in the header that would cause rows to be misread, if there is one.
fn header_problem(names: &csv::ByteRecord) -> Option<String> {
    const KNOWN: [&str; 6] = ["key", "value", "encoding", "ttl_ms", "expires", "on_expiry"];
    let names: Vec<String> = names.iter().map(|name| String::from_utf8_lossy(name).trim().to_lowercase()).collect();
    names.iter().enumerate().find_map(|(at, name)| match KNOWN.contains(&&**name) {
        true => names[..at].contains(name).then(|| format!("there are two columns named '{name}'")),
        false => ["ttl", "expir", "on_expir"]
            .iter()
            .any(|start| name.starts_with(start))
            .then(|| format!("unknown column '{name}': rename it to ttl_ms, expires or on_expiry")),
    })
}

/// A reader that tracks quotes and line numbers. The `csv` crate silently reads a cell with an unclosed quote to the
/// end of the file, and does not count the empty lines that it skips.
struct QuoteTracker<R> {
    input: R,
    delimiter: u8,
    is_open: bool,
    /// Whether a quote at this position would open a cell or complete an escaped quote.
    may_open: bool,
    /// The current line number.
    line: u64,
    previous: u8,
    /// Number of line breaks since the last byte of a row, or `None` inside a row.
    line_breaks: Option<u64>,
    /// For each row that is buffered but not yet parsed, its first line and whether an empty line precedes it.
    rows: VecDeque<(u64, bool)>,
}

impl<R: std::io::Read> std::io::Read for QuoteTracker<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let read = self.input.read(buffer)?;
        for byte in &buffer[..read] {
            let is_break = b"\r\n".contains(byte);
            let ends_line = u64::from(is_break && [self.previous, *byte] != *b"\r\n");
            if is_break && !self.is_open {
                self.line_breaks = Some(self.line_breaks.unwrap_or(0) + ends_line);
            } else if let Some(line_breaks) = self.line_breaks.take() {
                self.rows.push_back((self.line, line_breaks > 1));
            }
            (self.line, self.previous) = (self.line + ends_line, *byte);
            let counts = *byte == b'"' && (self.is_open || self.may_open);
            self.is_open ^= counts;
            self.may_open = counts || [self.delimiter, b'\r', b'\n'].contains(byte);
        }
        Ok(read)
    }
}

pub(super) fn read<'a>(mut input: impl BufRead + 'a, default_encoding: Encoding) -> Result<Entries<'a>, (u64, String)> {
    let unreadable = |error: &dyn std::fmt::Display| (1, error.to_string());
    // Skip Excel's `sep=` line, which declares the separator.
    let skipped = u64::from(input.fill_buf().map_err(|error| unreadable(&error))?.starts_with(b"sep="));
    if skipped > 0 {
        input.skip_until(b'\n').map_err(|error| unreadable(&error))?;
    }
    let start = input.fill_buf().map_err(|error| unreadable(&error))?;
    let delimiter = start.iter().copied().find(|byte| b",;\t".contains(byte)).unwrap_or(b',');
    let mut reader = csv::ReaderBuilder::new().delimiter(delimiter).flexible(true).from_reader(QuoteTracker {
        input,
        delimiter,
        is_open: false,
        may_open: true,
        line: 1 + skipped,
        previous: 0,
        line_breaks: Some(0),
        rows: VecDeque::new(),
    });
    let names = reader.byte_headers().map_err(|error| unreadable(&error))?.clone();
    let find = |name: &str| names.iter().position(|cell| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes()));
    let (Some(key), Some(value)) = (find("key"), find("value")) else {
        return Err((
            1 + skipped,
            "the first line must name the columns, including key and value: delete any title above the header. JSON \
             lines must start with {"
                .into(),
        ));
    };
    if let Some(reason) = header_problem(&names) {
        return Err((1 + skipped, reason));
    }
    let columns = Columns {
        key,
        value,
        encoding: find("encoding"),
        ttl_ms: find("ttl_ms"),
        expires: find("expires"),
        on_expiry: find("on_expiry"),
        count: names.len(),
        default_encoding,
        is_padded: names.iter().skip(1).all(|name| name.starts_with(b" ")),
        is_padded_before: names.iter().rev().skip(1).all(|name| name.ends_with(b" ")),
    };
    let (mut line, _) = reader.get_mut().rows.pop_front().unwrap_or((1 + skipped, false));
    let (mut row, mut follows_gap) = (csv::ByteRecord::new(), false);
    Ok(Box::new(std::iter::from_fn(move || {
        loop {
            match reader.read_byte_record(&mut row) {
                Err(error) => return Some(Err((line, error.to_string()))),
                Ok(false) if std::mem::take(&mut reader.get_mut().is_open) => {
                    return Some(Err((line, "a quote is never closed".into())));
                }
                Ok(false) => return None,
                Ok(true) => {}
            }
            let (first_line, is_after_empty_line) = reader.get_mut().rows.pop_front().unwrap_or((line + 1, false));
            (line, follows_gap) = (first_line, follows_gap || is_after_empty_line);
            // Skip blank rows. An exported key that consists of spaces would have a leading apostrophe.
            if !row.as_slice().trim_ascii().is_empty() {
                return Some(
                    columns.entry(line, &row, std::mem::take(&mut follows_gap)).map_err(|reason| (line, reason)),
                );
            }
            follows_gap = true;
        }
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Line, key and value.
    type Row = (u64, bytes::Bytes, bytes::Bytes);

    fn pairs(file: &[u8]) -> Result<Vec<Row>, (u64, String)> {
        read(file, Encoding::Utf8)?.map(|entry| entry.map(|it| (it.line, it.key, it.value))).collect()
    }

    #[test]
    fn every_field_of_an_item_has_a_column() {
        let mut item = v1::Item {
            key: "k".into(),
            value: "v".into(),
            create_revision: 471_226_908_703_457_281,
            mod_revision: 471_226_908_703_719_424,
            version: 2,
            expires_unix_ms: 1_797_588_060_001,
            lease: 471_226_908_703_457_280,
            on_expiry: Some(v1::OnExpiry { key: "gone".into(), value: None, put_back: true }),
            by: "anna".into(),
        };
        let mut row = Vec::new();
        write(&mut row, &item).unwrap();
        let expected =
            r#"k,v,utf8,2026-12-18T10:00:00.121Z,2,2026-12-18T10:01:00.001Z,"{""key"":""gone"",""put_back"":true}","#;
        let ids = "'471226908703457280,'471226908703457281,'471226908703719424,anna\r\n";
        assert_eq!(String::from_utf8(row).unwrap(), format!("{expected}{ids}"));
        for value in [None, Some(&b""[..]), Some(b"a,\"b\"\n"), Some(b"a;=1"), Some(b"\xff")] {
            item.on_expiry = Some(v1::OnExpiry { key: "007".into(), value: value.map(Into::into), put_back: false });
            let mut file = HEADER.as_bytes().to_vec();
            write(&mut file, &item).unwrap();
            assert!(!hides_formula(&file), "{value:?}");
            let entry = super::super::read(&file[..], None, None).unwrap().next().unwrap().unwrap();
            assert_eq!((&entry.on_expiry, entry.expires_unix_ms), (&item.on_expiry, Some(item.expires_unix_ms)));
        }
    }

    #[test]
    fn text_is_escaped_and_round_trips() {
        let escaped = ["007", "1e5", "=1+1", "-5", "@x", "TRUE", "MARCH1", "2026-12-18", " a", "'007"];
        for text in escaped.into_iter().chain(["plain", "a;=1", "a\t \"@b", "a\n-1", "'tis", "a,\"b\"\nc", "", "\r\0"])
        {
            let item = v1::Item { key: "k".into(), value: text.into(), ..v1::Item::default() };
            let mut file = HEADER.trim_start_matches('\u{feff}').as_bytes().to_vec();
            write(&mut file, &item).unwrap();
            assert_eq!(
                String::from_utf8_lossy(&file).contains(&format!(",'{text},")),
                escaped.contains(&text),
                "{text}"
            );
            let rows = file.split(|byte| *byte == b'\n').skip(1);
            let mut cells = rows.flat_map(|row| row.split(|byte| b";\t".contains(byte)));
            assert!(cells.all(|cell| cell.first().is_none_or(|first| !b"=+-@ ".contains(first))), "{text}");
            assert_eq!(pairs(&file), Ok(vec![(2, item.key, item.value)]));
        }
    }

    #[test]
    fn ttl_accepts_spreadsheet_number_formats() {
        let file = b"key,value,ttl_ms\na,,6E+05\nb,,1.5e3\nc,,0\nd,,1.5\ne,,-1\nf,,inf\n";
        let ttls: Vec<_> =
            read(&file[..], Encoding::Utf8).unwrap().map(|entry| entry.ok().map(|it| it.ttl_ms)).collect();
        assert_eq!(ttls, [Some(Some(600_000)), Some(Some(1_500)), Some(None), None, None, None]);
    }

    #[test]
    fn spreadsheet_files_are_parsed_or_rejected_with_the_cause() {
        let one = |line| Ok(vec![(line, "a".into(), "1,5".into())]);
        assert_eq!(pairs(b"key;value;ttl_ms\n  \na;1,5;600.0\n"), one(3));
        assert_eq!(pairs(b"Value;Key\r\n1,5;a\r\n;\r\n"), one(2));
        assert_eq!(pairs(b"sep=\t\nkey\tvalue\na\t1,5"), one(3));
        assert_eq!(pairs(b"key ; value\na ; 1,5"), one(2));
        assert_eq!(pairs(b"key,value,encoding\ntotal,3,utf8\ntotal/a,1,\n").map(|rows| rows.len()), Ok(2));
        for (file, line, cause) in [
            (&b"a,1\n"[..], 1, "name the columns"),
            (b"key,value\r\na,1\r\nb,\"x\ny\"\r\nc,1,5\r\n", 5, "3 cells"),
            (b"key,value\na,gr\xfcn\n", 2, "UTF-8"),
            (b"key,value\na,12\" pipe\nb,\"x\"\"", 3, "never closed"),
            (b"key,value,TTL\n", 1, "rename it to ttl_ms"),
            (b"key,value,on_expiry_key\n", 1, "or on_expiry"),
            (b"key,value,on_expiry\na,1,b\n", 2, "invalid on_expiry"),
            (b"key,value,value\n", 1, "two columns"),
            (b"key, value\na, \"1\"\n", 2, "unexpected space"),
            (b"key,value\r\na,1\r\n\r\n\r\nSection,\r\n", 5, "a title or a note"),
            (b"key,value\ra,\"1\r\r2\"\r\rSection\r", 6, "only one cell"),
            (b"Prices\nkey,value\n", 1, "delete any title"),
            (b"key,value\na,1\nGrand Total:,1\n", 3, "'Grand Total:' looks like a total"),
            (b"key,value,encoding\na,1,\n\xef\xbb\xbfkey,value,encoding\n", 3, "a repeated header"),
            (b"key,value\na,\n,\nAs of May,\n", 4, "a title or a note"),
            (b"key,value\na,\"1\nb,2\n", 2, "never closed"),
        ] {
            assert!(
                matches!(pairs(file), Err((at, reason)) if at == line && reason.contains(cause)),
                "{:?}",
                pairs(file)
            );
        }
    }
}
