//! Paths of tiles, as C2SP's tlog-tiles has them: `L/N[.p/W]` and `entries/N[.p/W]`. A tile has exactly one.

use std::str::FromStr;

/// The highest level that a path may name.
const LEVEL_MAX: u32 = 63;

/// What a path names.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TilePath {
    /// `None`: the leaves themselves.
    pub(super) level: Option<u32>,
    pub(super) index: u64,
    /// `None`: the whole tile.
    pub(super) width: Option<u8>,
}

impl TilePath {
    /// Parses what follows `tile/`.
    pub(super) fn parse(path: &str) -> Option<TilePath> {
        let (level, rest) = path.split_once('/')?;
        let level = match level {
            "entries" => None,
            level => Some(decimal(level).filter(|level| *level <= LEVEL_MAX)?),
        };
        let (number, width) = match rest.split_once(".p/") {
            Some((number, width)) => (number, Some(decimal(width).filter(|width| *width > 0)?)),
            None => (rest, None),
        };
        let index = number.replace(['x', '/'], "").parse().ok()?;
        (index_path(index) == number).then_some(TilePath { level, index, width })
    }
}

/// A number without a sign and without leading zeros.
fn decimal<T: FromStr + ToString>(text: &str) -> Option<T> {
    let number: T = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}

/// 1234067 is `x001/x234/067`.
fn index_path(mut index: u64) -> String {
    let mut path = format!("{:03}", index % 1_000);
    while index >= 1_000 {
        index /= 1_000;
        path = format!("x{:03}/{path}", index % 1_000);
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_those_of_the_specification() {
        for (path, level, index, width) in [
            ("0/000", Some(0), 0, None),
            ("0/x001/x234/067", Some(0), 1_234_067, None),
            ("63/x001/000.p/255", Some(63), 1_000, Some(255)),
            ("entries/005.p/1", None, 5, Some(1)),
        ] {
            let named = TilePath { level, index, width };
            assert_eq!(TilePath::parse(path), Some(named), "{path}");
        }
    }

    #[test]
    fn no_other_spelling_names_a_tile() {
        let beyond_64_bits = "0/x018/x446/x744/x073/x709/x551/616";
        let paths = "0 0/ 0/5 0/0005 0/+05 0/x005 0/001/000 0/x000/005 0/005/ 00/005 +0/005 64/005 data/005 \
                     0/005.p 0/005.p/0 0/005.p/256 0/005.p/01 0/005.p/1/2 0/५५५";
        for path in paths.split(' ').chain(["", beyond_64_bits]) {
            assert_eq!(TilePath::parse(path), None, "{path}");
        }
    }
}
