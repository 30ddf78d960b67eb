//! Parses C2SP tlog-tiles paths: `L/N[.p/W]` and `entries/N[.p/W]`. Each tile has exactly one valid path.

use std::str::FromStr;

/// The highest valid tile level.
const LEVEL_MAX: u32 = 63;

/// A parsed tile path.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TilePath {
    /// The tile level, or `None` for the leaves themselves (`entries`).
    pub(super) level: Option<u32>,
    pub(super) index: u64,
    /// The width of a partial tile, or `None` for a full tile.
    pub(super) width: Option<u8>,
}

impl TilePath {
    /// Parses the part of a path after `tile/`.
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

/// Parses a decimal number that has no sign and no leading zeros.
fn decimal<T: FromStr + ToString>(text: &str) -> Option<T> {
    let number: T = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}

/// Formats a tile index as a path. For example, 1234067 becomes `x001/x234/067`.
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
            let expected = TilePath { level, index, width };
            assert_eq!(TilePath::parse(path), Some(expected), "{path}");
        }
    }

    #[test]
    fn non_canonical_paths_are_rejected() {
        let beyond_64_bits = "0/x018/x446/x744/x073/x709/x551/616";
        let paths = "0 0/ 0/5 0/0005 0/+05 0/x005 0/001/000 0/x000/005 0/005/ 00/005 +0/005 64/005 data/005 \
                     0/005.p 0/005.p/0 0/005.p/256 0/005.p/01 0/005.p/1/2 0/५५५";
        for path in paths.split(' ').chain(["", beyond_64_bits]) {
            assert_eq!(TilePath::parse(path), None, "{path}");
        }
    }
}
