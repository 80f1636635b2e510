//! Patterns in which `*` stands for any text, as Nomad has them for datacenters, node pools and ACL rules.

/// Whether the whole of `text` matches `pattern`. No character other than `*` is special.
pub fn matches_glob(pattern: &str, text: &str) -> bool {
    let mut literals = pattern.split('*');
    let prefix = literals.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(prefix) else { return false };
    let Some(suffix) = literals.next_back() else { return rest.is_empty() };
    // The earliest match of each literal leaves the most text for the later ones, so no backtracking is needed.
    for literal in literals {
        let Some((_, after)) = rest.split_once(literal) else { return false };
        rest = after;
    }
    rest.ends_with(suffix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_text() {
        for (glob, text) in [("*", ""), ("*", "dc1"), ("eu-*", "eu-west"), ("*-west", "eu-west"), ("e*-w*t", "eu-west")]
        {
            assert!(matches_glob(glob, text), "{glob} {text}");
        }
        for (glob, text) in [("", "dc1"), ("dc1", "dc12"), ("eu-*", "us-west"), ("a*a", "a"), ("*x*", "dc1")] {
            assert!(!matches_glob(glob, text), "{glob} {text}");
        }
    }

    #[test]
    fn literals_match_in_order_and_do_not_overlap() {
        for (pattern, name, matching) in [
            ("*", "", true),
            ("prod-*", "prod-a", true),
            ("prod-*", "prod", false),
            ("*-api", "web-api", true),
            ("*-api", "web-apis", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-c-b", false),
            ("a*a", "a", false),
        ] {
            assert_eq!(matches_glob(pattern, name), matching, "{pattern} {name}");
        }
    }
}
