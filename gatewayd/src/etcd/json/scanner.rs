//! Finds the boundaries of the JSON objects in a stream, which need no separator.

/// Finds the end of an object that arrives in parts. It reads each byte once, and leaves validation to the parser.
#[derive(Default)]
pub(crate) struct ObjectScanner {
    scanned: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    /// Returns the length of the first object in `text`, which the caller must then remove. If it is incomplete,
    /// returns `None`, and the next call must pass the same text with more appended.
    pub(crate) fn find_end(&mut self, text: &[u8]) -> Result<Option<usize>, String> {
        for &byte in &text[self.scanned..] {
            self.scanned += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                _ if self.in_string => (self.in_string, self.is_escaped) = (byte != b'"', byte == b'\\'),
                b'{' => self.depth += 1,
                _ if self.depth == 0 && !byte.is_ascii_whitespace() => return Err("expected a JSON object".into()),
                b'"' => self.in_string = true,
                b'}' if self.depth == 1 => return Ok(Some(std::mem::take(self).scanned)),
                b'}' => self.depth -= 1,
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn braces_in_strings_do_not_end_an_object() {
        let (text, mut scanner) = (br#" {"a":{"}\"}":"\\"}}"#, ObjectScanner::default());
        for length in 0..text.len() {
            assert_eq!(scanner.find_end(&text[..length]), Ok(None));
        }
        assert_eq!(scanner.find_end(text), Ok(Some(text.len())));
        assert_eq!(scanner.find_end(b"\n{}{}"), Ok(Some(3)));
        assert!(scanner.find_end(b"}").is_err());
    }
}
