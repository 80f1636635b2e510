//! Resolves `${…}` references in the texts of a job. The catalog and the agents share this code, so that both derive
//! the same services.

use std::collections::BTreeMap;

/// The longest argument or variable that the kernel accepts for a program (`MAX_ARG_STRLEN`). A reference
/// that would exceed it is left as written; otherwise a short text could expand to gigabytes.
const INTERPOLATED_BYTES_MAX: usize = 128 << 10;

pub type Values = BTreeMap<String, String>;

/// Whether the text may contain references.
pub fn has_references(text: &str) -> bool {
    text.contains("${")
}

/// Returns `interpolated` if it fits into the remaining `budget`, else the text as written.
pub fn within_budget(budget: &mut usize, written: &str, interpolated: String) -> String {
    match budget.checked_sub(interpolated.len()) {
        Some(left) => {
            *budget = left;
            interpolated
        }
        None => written.to_owned(),
    }
}

/// Resolves `${NAME}` and `${env["NAME"]}` from the environment, and `${attr.…}`, `${node.…}` and `${meta.…}`
/// from the node's values. Unknown references are left as written, as in Nomad, so that shell syntax
/// survives.
pub fn interpolate(text: &str, env: &Values, node: &Values) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        let (before, from) = rest.split_at(start);
        out.push_str(before);
        let Some(end) = from.find('}') else {
            rest = from;
            break;
        };
        let (reference, after) = from.split_at(end + 1);
        let value =
            lookup(&reference[2..end], env, node).filter(|value| out.len() + value.len() <= INTERPOLATED_BYTES_MAX);
        out.push_str(value.map_or(reference, String::as_str));
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Resolves the references to the node's datacenter.
pub fn with_datacenter(text: &str, datacenter: &str) -> String {
    let one = |name: &str| Values::from([(name.to_owned(), datacenter.to_owned())]);
    interpolate(text, &one("NOMAD_DC"), &one("node.datacenter"))
}

fn lookup<'a>(name: &str, env: &'a Values, node: &'a Values) -> Option<&'a String> {
    let name = name.trim();
    let quoted = name.strip_prefix("env[\"").and_then(|name| name.strip_suffix("\"]"));
    let name = quoted.unwrap_or(name);
    // Job files name ports by their labels, which may have dashes: `${NOMAD_PORT_my-port}`.
    env.get(name).or_else(|| node.get(name)).or_else(|| env.get(&variable_name(name)))
}

/// The `NOMAD_META_` variables of one meta entry: one with the key in upper case, and one with the key as written.
pub fn meta_variables((key, value): (&String, &String)) -> [(String, String); 2] {
    let key = sanitize(key);
    [key.to_uppercase(), key].map(|key| (format!("NOMAD_META_{key}"), value.clone()))
}

/// A variable's name as its task sees it. Programs read variables such as `discovery.type`, so names stay as they are
/// written. Only Nomad's own variables, which contain labels, are changed to names that shells allow.
pub fn variable_name(name: &str) -> String {
    if name.starts_with("NOMAD_") { sanitize(name) } else { name.to_owned() }
}

/// Turns a name into a valid shell variable: every other character becomes an underscore.
pub(crate) fn sanitize(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '_' }).collect()
}

/// Whether `written` has references, and its text around them fits `name`.
pub fn may_resolve_to(written: &str, name: &str) -> bool {
    let mut literals = Vec::new();
    for part in written.split("${") {
        literals.push(part.split_once('}').map_or(part, |(_, literal)| literal));
    }
    let [first, middle @ .., last] = literals.as_slice() else { return false };
    let Some(rest) = name.strip_prefix(first) else { return false };
    let Some(mut rest) = rest.strip_suffix(last) else { return false };
    for literal in middle {
        let Some((_, after)) = rest.split_once(literal) else { return false };
        rest = after;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn check(text: &str, expect: &str) {
        let env = values(&[("NOMAD_PORT_http", "8080"), ("NOMAD_PORT_my_db", "5432"), ("A", "x")]);
        let node = values(&[("attr.kernel.name", "linux"), ("node.unique.name", "n1"), ("meta.rack", "r7")]);
        assert_eq!(interpolate(text, &env, &node), expect, "{text}");
    }

    #[test]
    fn known_references_are_replaced() {
        check("-p ${NOMAD_PORT_http}${A}", "-p 8080x");
        check("${env[\"NOMAD_PORT_http\"]}", "8080");
        check("${NOMAD_PORT_my-db}", "5432");
        check("${attr.kernel.name}/${node.unique.name}/${meta.rack}", "linux/n1/r7");
    }

    #[test]
    fn everything_else_stays_as_written() {
        for text in ["", "$", "${", "${}", "a ${NOPE} b", "$A", "${attr.nope", "}${"] {
            check(text, text);
        }
        check("${NOMAD_PORT_http-80}", "${NOMAD_PORT_http-80}");
        check("${NOPE ${A}", "${NOPE ${A}");
        check("${é}${A}", "${é}x");
    }

    #[test]
    fn expansion_is_bounded() {
        let env = values(&[("A", &"x".repeat(100 << 10))]);
        assert_eq!(interpolate("${A}${A}${A}", &env, &Values::new()).len(), (100 << 10) + 8);
        let mut budget = 5;
        assert_eq!(
            ["1234", "56"].map(|interpolated| within_budget(&mut budget, "${A}", interpolated.to_owned())),
            ["1234", "${A}"]
        );
    }

    #[test]
    fn replaced_text_is_not_read_again() {
        let env = values(&[("A", "${B}"), ("B", "no")]);
        assert_eq!(interpolate("${A}", &env, &Values::new()), "${B}");
    }

    #[test]
    fn a_name_is_matched_by_the_text_around_its_references() {
        let written = "db-${NOMAD_ALLOC_INDEX}-on-${meta.rack}-rw";
        assert!(may_resolve_to(written, "db-3-on-r7-rw") && may_resolve_to("${node.unique.name}", "n1"));
        assert!(["db-3-on-r7-ro", "db-3-rw", "web-3-on-r7-rw"].iter().all(|name| !may_resolve_to(written, name)));
        assert!(!may_resolve_to("db", "db"));
    }
}
