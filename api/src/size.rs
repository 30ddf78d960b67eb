//! Sizes as text. `bytes` in the console's `format.ts` follows the same rules.

/// Formats a size in decimal units with at most three digits, such as `999 B`, `12.4 GB` or `367 GB`.
pub fn show(bytes: u64) -> String {
    let (mut unit, mut name) = (1, "B");
    let rounded = |scale: u128, unit: u128| (u128::from(bytes) * scale + unit / 2) / unit;
    for larger in ["kB", "MB", "GB", "TB", "PB", "EB"] {
        if rounded(1, unit) >= 1_000 {
            (unit, name) = (unit * 1_000, larger);
        }
    }
    match rounded(10, unit) {
        tenths @ ..1_000 if !tenths.is_multiple_of(10) => format!("{}.{} {name}", tenths / 10, tenths % 10),
        _ => format!("{} {name}", rounded(1, unit)),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_size_is_rounded_before_its_unit_is_chosen() {
        for (bytes, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1_500, "1.5 kB"),
            (99_960, "100 kB"),
            (999_499, "999 kB"),
            (999_500, "1 MB"),
            (12_400_000_000, "12.4 GB"),
            (u64::MAX, "18.4 EB"),
        ] {
            assert_eq!(super::show(bytes), text);
        }
    }
}
