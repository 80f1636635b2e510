//! Generates docs/features.md from the tables that `meshctl compat` lists.

use super::areas::{AREAS, Area};
use super::features::{Feature, NO_EFFECT, SETTINGS, WORKS, features};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/features.md");

const INTRODUCTION: &str = "\
# What works, and what does not

<!-- Generated from the tables in cli/commands/src/compat. To update: cargo xtask docs -->

This page is an overview. `meshctl compat` lists every key, command and route, with the reason for each refusal, and also
[checks your files](migration.md). What is not supported is rejected with an error that names it, or answers 501.
[Differences](differences.md) lists what works in another way.
";

/// The kinds of features that are commands.
const COMMANDS: [(&str, &str); 2] =
    [("command", "Under the names `meshctl` and `nomad`"), ("consul command", "Under the name `consul`")];

fn render() -> String {
    let all = features();
    let mut page = INTRODUCTION.to_owned() + &AREAS.iter().map(area).collect::<String>();
    page += "\n## Configuration files\n\nA key without effect gives a warning. A key whose loss would weaken security or change \
             behavior is refused.\n\n| keys of | work | have no effect | are refused |\n|---|---|---|---|\n";
    for (kind, dialect) in SETTINGS {
        let count = |is_counted: &dyn Fn(&Feature) -> bool| {
            all.iter().filter(|one| one.kind == kind && is_counted(one)).count()
        };
        let (work, ignored) = (count(&|one| one.support == WORKS), count(&|one| one.support == NO_EFFECT));
        page += &format!("| {dialect} (`meshctl compat {kind}`) | {work} | {ignored} | {} |\n", count(&is_unsupported));
    }
    page += "\n## Commands that are refused\n\n`meshctl compat command` gives the reasons, and `meshctl compat flag` the flags.\n";
    for (kind, heading) in COMMANDS {
        let refused = all.iter().filter(|one| one.kind == kind && is_unsupported(one));
        let names: Vec<String> = refused.map(|one| format!("`{}`", one.name)).collect();
        page += &format!("\n**{heading}:** {}\n", names.join(", "));
    }
    page
}

fn is_unsupported(feature: &Feature) -> bool {
    ![WORKS, NO_EFFECT].contains(&feature.support)
}

fn area(Area { title, pages, works, not_yet }: &Area) -> String {
    let list = |items: &[&str]| items.iter().map(|item| format!("- {item}\n")).collect::<String>();
    let pages = if pages.is_empty() { String::new() } else { format!(" ({pages})") };
    let missing = if not_yet.is_empty() { String::new() } else { format!("\nNot supported yet:\n\n{}", list(not_yet)) };
    format!("\n## {title}\n\nWorks{pages}:\n\n{}{missing}", list(works))
}

#[test]
fn the_reference_of_features_is_up_to_date() {
    let page = render();
    if std::env::var_os("MESHCTL_WRITE_DOCS").is_some() {
        std::fs::write(PAGE, &page).expect("the page is writable");
    }
    let is_current = std::fs::read_to_string(PAGE).is_ok_and(|written| written == page);
    assert!(is_current, "docs/features.md is out of date; run `cargo xtask docs`");
}
