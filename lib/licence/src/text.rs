//! Normalises a licence file that was copied from an email, saved by a Windows editor or padded with blank lines.

/// Maximum size of a licence file in bytes.
pub const BYTES_MAX: usize = 4_096;

/// Decodes UTF-8 (with an optional byte-order mark) or UTF-16 (with one), and falls back to Latin-1.
fn decode(bytes: &[u8]) -> Option<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let pairs = bytes.as_chunks().0.iter().copied().map(unit);
        String::from_utf16(&pairs.collect::<Vec<u16>>()).ok()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match std::str::from_utf8(rest) {
            Ok(text) => Some(text.to_owned()),
            Err(_) => Some(rest.iter().copied().map(char::from).collect()),
        },
    }
}

/// Returns the non-blank lines, trimmed and with runs of whitespace collapsed to one space.
pub(crate) fn lines(bytes: &[u8]) -> Result<Vec<String>, String> {
    let too_long = || format!("it is longer than {BYTES_MAX} bytes");
    if bytes.len() > BYTES_MAX {
        return Err(too_long());
    }
    let text = decode(bytes).ok_or("it is not text")?;
    // Check again, because decoding can make the text longer.
    if text.len() > BYTES_MAX {
        return Err(too_long());
    }
    let text = text.trim_start_matches('\u{feff}');
    let lines = text.lines().map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        words.join(" ")
    });
    Ok(lines.filter(|line| !line.is_empty()).collect())
}
