//! CSV for spreadsheets. A cell that one would take for a number, a date or a formula begins with an apostrophe, which an import takes off again.

use super::{Entries, Entry, encoding_of};
use mareedb_api::rest::Encoding;
use mareedb_api::{time, v1};
use std::io::BufRead;

/// The first line. Without the byte-order mark Excel reads another encoding than UTF-8.
pub const HEAD: &str = "\u{feff}key,value,encoding,modified,version,expires\r\n";
/// Characters of a spreadsheet's cell.
const CELL_MAX: usize = 32_767;
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// Whether a spreadsheet may not keep a text as it is, or the text looks like one that was guarded.
fn needs_guard(text: &str) -> bool {
    let text = text.trim_start_matches('\'');
    let word = text.trim().to_lowercase();
    let is_date = MONTHS.iter().any(|month| word.starts_with(month))
        && word.ends_with(|it: char| it.is_ascii_digit())
        && word.len() <= 20;
    text.starts_with(|first: char| first.is_numeric() || first.is_whitespace() || "=+-@.,($#%€£¥".contains(first))
        || matches!(&*word, "true" | "false")
        || is_date
}

fn guard(text: String) -> String {
    if needs_guard(&text) { format!("'{text}") } else { text }
}

fn unguard(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|text| needs_guard(text)).unwrap_or(cell)
}

/// Adds the row of an item. Returns whether a spreadsheet's cells hold it.
pub fn write(out: &mut Vec<u8>, item: &v1::Item) -> Result<bool, String> {
    let failed = |error: &dyn std::fmt::Display| error.to_string();
    let (encoding, name) = encoding_of(item);
    let cell = |bytes| encoding.write(bytes).map(guard).map_err(|error| failed(&error));
    let expires = if item.expires_unix_ms == 0 { String::new() } else { time::show(item.expires_unix_ms) };
    let row = [
        cell(&item.key)?,
        cell(&item.value)?,
        name.into(),
        time::show(time::of_revision(item.mod_revision)),
        item.version.to_string(),
        expires,
    ];
    let mut writer = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).buffer_capacity(256).from_writer(out);
    writer.write_record(&row).map_err(|error| failed(&error))?;
    writer.flush().map_err(|error| failed(&error))?;
    Ok(row.iter().all(|cell| cell.chars().count() <= CELL_MAX))
}

/// Where the columns are.
struct Columns {
    key: usize,
    value: usize,
    encoding: Option<usize>,
    ttl_ms: Option<usize>,
    expires: Option<usize>,
    count: usize,
    /// The encoding of rows that name none.
    unnamed: Encoding,
}

impl Columns {
    fn entry(&self, line: u64, row: &csv::ByteRecord) -> Result<Entry, String> {
        let cells: Result<Vec<&str>, _> = row.iter().map(std::str::from_utf8).collect();
        let cells = cells.map_err(|_| "it is not in UTF-8: save the file as CSV in UTF-8")?;
        if cells.len() <= self.key.max(self.value) || cells.iter().skip(self.count).any(|cell| !cell.is_empty()) {
            return Err(format!(
                "it has {} cells, and the first line {}: a cell with a separator or a quote in it needs quotes",
                cells.len(),
                self.count
            ));
        }
        let optional = |at: Option<usize>| cells.get(at?).map(|cell| cell.trim()).filter(|cell| !cell.is_empty());
        let encoding = match optional(self.encoding).map(str::to_lowercase).as_deref() {
            None => self.unnamed,
            Some("utf8" | "utf-8" | "text") => Encoding::Utf8,
            Some("base64") => Encoding::Base64,
            Some(other) => return Err(format!("the encoding is '{other}': utf8 or base64")),
        };
        let bytes = |at: usize, what| {
            encoding.read(unguard(cells[at])).map_err(|_| format!("the {what} is not base64, which its encoding says"))
        };
        let ttl_ms = optional(self.ttl_ms).map(|ms| {
            ms.strip_suffix(".0")
                .unwrap_or(ms)
                .parse()
                .map_err(|_| format!("ttl_ms is '{ms}', a whole number is wanted"))
        });
        let expires = optional(self.expires).map(|text| time::parse(text).map_err(|error| format!("expires: {error}")));
        Ok(Entry {
            line,
            key: bytes(self.key, "key")?,
            value: bytes(self.value, "value")?,
            ttl_ms: ttl_ms.transpose()?,
            expires_unix_ms: expires.transpose()?,
            on_expiry: None,
        })
    }
}

/// What in the first line would make rows be read otherwise than they are meant.
fn doubtful(names: &csv::ByteRecord) -> Option<String> {
    const KNOWN: [&str; 5] = ["key", "value", "encoding", "ttl_ms", "expires"];
    if names.iter().skip(1).all(|name| name.starts_with(b" ")) {
        return Some("a space follows each separator, and would be a part of each cell: remove those".into());
    }
    let names: Vec<String> = names.iter().map(|name| String::from_utf8_lossy(name).trim().to_lowercase()).collect();
    names.iter().enumerate().find_map(|(at, name)| match KNOWN.contains(&&**name) {
        true => names[..at].contains(name).then(|| format!("there are two columns '{name}'")),
        false => (name.starts_with("ttl") || name.starts_with("expir"))
            .then(|| format!("the column '{name}' is not known: call it ttl_ms or expires")),
    })
}

/// Follows the quotes that pass: the library reads a cell whose quote is never closed to the end of the file, without an error.
struct Quotes<R> {
    input: R,
    delimiter: u8,
    is_open: bool,
    /// Whether a quote would open a cell here, or be the second of two.
    may_open: bool,
}

impl<R: std::io::Read> std::io::Read for Quotes<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let read = self.input.read(buffer)?;
        for byte in &buffer[..read] {
            let counts = *byte == b'"' && (self.is_open || self.may_open);
            self.is_open ^= counts;
            self.may_open = counts || [self.delimiter, b'\r', b'\n'].contains(byte);
        }
        Ok(read)
    }
}

pub(super) fn read<'a>(mut input: impl BufRead + 'a, unnamed: Encoding) -> Result<Entries<'a>, (u64, String)> {
    let unreadable = |error: &dyn std::fmt::Display| (1, error.to_string());
    // Excel's line that names the separator.
    let skipped = u64::from(input.fill_buf().map_err(|error| unreadable(&error))?.starts_with(b"sep="));
    if skipped > 0 {
        input.skip_until(b'\n').map_err(|error| unreadable(&error))?;
    }
    let start = input.fill_buf().map_err(|error| unreadable(&error))?;
    let delimiter = start.iter().copied().find(|byte| b",;\t".contains(byte)).unwrap_or(b',');
    let mut reader = csv::ReaderBuilder::new().delimiter(delimiter).flexible(true).from_reader(Quotes {
        input,
        delimiter,
        is_open: false,
        may_open: true,
    });
    let names = reader.byte_headers().map_err(|error| unreadable(&error))?.clone();
    let find = |name: &str| names.iter().position(|cell| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes()));
    let (Some(key), Some(value)) = (find("key"), find("value")) else {
        return Err((
            1 + skipped,
            "the first line has to name the columns, key and value among them; or begin with { for JSON lines".into(),
        ));
    };
    if let Some(why) = doubtful(&names) {
        return Err((1 + skipped, why));
    }
    let columns = Columns {
        key,
        value,
        encoding: find("encoding"),
        ttl_ms: find("ttl_ms"),
        expires: find("expires"),
        count: names.len(),
        unnamed,
    };
    let (mut row, mut last) = (csv::ByteRecord::new(), (1 + skipped, 0));
    Ok(Box::new(std::iter::from_fn(move || {
        loop {
            match reader.read_byte_record(&mut row) {
                Err(error) => return Some(Err((last.0, error.to_string()))),
                Ok(false) if std::mem::take(&mut reader.get_mut().is_open) => {
                    return Some(Err((last.0, "a quote is never closed".into())));
                }
                Ok(false) => return None,
                Ok(true) => {}
            }
            let breaks = row.as_slice().iter().filter(|byte| **byte == b'\n').count() as u64;
            // After a line that ends with CRLF the library has not counted the LF yet.
            let next = last.0 + last.1 + 1;
            let line = row.position().map_or(next, |at| (at.line() + skipped).max(next));
            last = (line, breaks);
            // A key of spaces would have its apostrophe.
            if !row.as_slice().trim_ascii().is_empty() {
                return Some(columns.entry(line, &row).map_err(|why| (line, why)));
            }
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
    fn text_stays_text_and_comes_back() {
        let guarded = ["007", "1e5", "=1+1", "-5", "@x", "TRUE", "MARCH1", "2026-12-18", " a", "'007"];
        for text in guarded.into_iter().chain(["plain", "'tis", "a,\"b\"\nc", "", "\r\0"]) {
            let item = v1::Item { key: "k".into(), value: text.into(), ..v1::Item::default() };
            let mut file = HEAD.trim_start_matches('\u{feff}').as_bytes().to_vec();
            write(&mut file, &item).unwrap();
            assert_eq!(
                String::from_utf8_lossy(&file).contains(&format!(",'{text},")),
                guarded.contains(&text),
                "{text}"
            );
            assert_eq!(pairs(&file), Ok(vec![(2, item.key, item.value)]));
        }
    }

    #[test]
    fn files_as_spreadsheets_save_them_are_read_or_told_the_cause() {
        let one = |line| Ok(vec![(line, "a".into(), "1,5".into())]);
        assert_eq!(pairs(b"key;value;ttl_ms\n  \na;1,5;600.0\n"), one(3));
        assert_eq!(pairs(b"Value;Key\r\n1,5;a\r\n;\r\n"), one(2));
        assert_eq!(pairs(b"sep=\t\nkey\tvalue\na\t1,5"), one(3));
        for (file, line, cause) in [
            (&b"a,1\n"[..], 1, "name the columns"),
            (b"key,value\r\na,1\r\nb,\"x\ny\"\r\nc,1,5\r\n", 5, "3 cells"),
            (b"key,value\na,gr\xfcn\n", 2, "UTF-8"),
            (b"key,value\na,12\" pipe\nb,\"x\"\"", 3, "never closed"),
            (b"key,value,TTL\n", 1, "call it ttl_ms"),
            (b"key,value,value\n", 1, "two columns"),
            (b"key, value\n", 1, "a space follows"),
            (b"key,value\na,\"1\nb,2\n", 2, "never closed"),
        ] {
            assert!(matches!(pairs(file), Err((at, why)) if at == line && why.contains(cause)), "{:?}", pairs(file));
        }
    }
}
