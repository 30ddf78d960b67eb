//! The lines of a file as people save it: from a mail, by an editor of Windows, with blank lines.

/// Longest file that is read.
pub const BYTES_MAX: usize = 4_096;

/// UTF-8 with or without a byte-order mark, UTF-16 with one, or else Latin-1.
fn decode(bytes: &[u8]) -> Option<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let pairs = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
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

/// The lines that are not blank, with single spaces.
pub(crate) fn lines(bytes: &[u8]) -> Result<Vec<String>, String> {
    let too_long = || format!("it is longer than {BYTES_MAX} bytes");
    if bytes.len() > BYTES_MAX {
        return Err(too_long());
    }
    let text = decode(bytes).ok_or("it is no text")?;
    // UTF-16 may be shorter.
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
