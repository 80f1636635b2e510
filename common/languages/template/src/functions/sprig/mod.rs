//! The functions of sprig: as `sprig_<name>`, and by their plain name unless consul-template has a function of that
//! name.
//!
//! Where sprig hides an error behind an empty result or returns the error's message as the result, these fail, like its
//! `must…` forms. Only the conversions to numbers yield 0 for other text, which templates rely on for defaults.

mod case;
mod dates;
mod dicts;
mod encoding;
mod environment;
mod lists;
mod numbers;
mod paths;
mod regex;
mod semver;
mod strings;
mod types;

use super::Table;

pub const TABLES: [&[Table]; 12] = [
    case::TABLES,
    dates::TABLES,
    dicts::TABLES,
    encoding::TABLES,
    environment::TABLES,
    lists::TABLES,
    numbers::TABLES,
    paths::TABLES,
    regex::TABLES,
    semver::TABLES,
    strings::TABLES,
    types::TABLES,
];

/// Functions that also have a `must…` form.
const WITH_MUST_FORM: &str = "append chunk compact dateModify deepCopy first fromJson has initial last merge \
     mergeOverwrite prepend push regexFind regexFindAll regexMatch regexReplaceAll regexReplaceAllLiteral regexSplit \
     rest reverse slice toDate toJson toPrettyJson toRawJson uniq without";

/// Functions with another name.
const ALIASES: [(&str, &str); 12] = [
    ("append", "push"),
    ("base", "osBase"),
    ("clean", "osClean"),
    ("dateInZone", "date_in_zone"),
    ("dateModify", "date_modify"),
    ("dateModify", "must_date_modify"),
    ("dir", "osDir"),
    ("ext", "osExt"),
    ("isAbs", "osIsAbs"),
    ("list", "tuple"),
    ("max", "biggest"),
    ("trimAll", "trimall"),
];

/// All names of a function, without the prefix.
pub fn names_of(name: &str) -> Vec<String> {
    let aliases = ALIASES.iter().filter(|(known, _)| *known == name).map(|(_, alias)| *alias);
    let mut names = Vec::new();
    for name in aliases.chain([name]) {
        if WITH_MUST_FORM.split(' ').any(|known| known == name) {
            let (first, rest) = name.split_at(1);
            names.push(format!("must{}{rest}", first.to_ascii_uppercase()));
        }
        names.push(name.to_owned());
    }
    names
}
