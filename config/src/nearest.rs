//! Suggests corrections for misspelt names.

/// Returns the closest name in `known`, or `None` if no name is similar enough.
pub(crate) fn nearest<'a>(wrong: &str, known: &[&'a str]) -> Option<&'a str> {
    let (distance, near) = known.iter().map(|name| (strsim::osa_distance(wrong, name), *name)).min()?;
    (distance <= 1 + wrong.chars().count() / 3).then_some(near)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_suggests_the_closest_name() {
        let known = ["peers", "node_id", "consensus_port"];
        assert_eq!(nearest("peres", &known), Some("peers"));
        assert_eq!(nearest("nodeid", &known), Some("node_id"));
        assert_eq!(nearest("consensus-port", &known), Some("consensus_port"));
        assert_eq!(nearest("colour", &known), None);
    }
}
