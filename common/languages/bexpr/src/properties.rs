//! Seeded property tests: random filters select what a model says, and damaged ones never cause a panic.

use super::*;
use serde_json::json;

const SEEDS: u64 = 300;
const WORDS: [&str; 7] = ["web", "db", "", "a b", "and", "q\"\\", "é(1)"];

/// Whether a comparison with a word holds for a row with a name and a tag.
type Model = fn(&str, &str, &str) -> bool;

/// splitmix64.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }
}

/// Every combination of a name and a tag.
fn pairs() -> impl Iterator<Item = (&'static str, &'static str)> {
    WORDS.into_iter().flat_map(|name| WORDS.map(|tag| (name, tag)))
}

fn rows() -> Vec<Value> {
    pairs().map(|(name, tag)| json!({ "Name": name, "Tags": [tag], "Meta": { "tag": tag } })).collect()
}

/// A filter, and for each row whether it matches.
fn expression(random: &mut Random, depth: usize) -> (String, Vec<bool>) {
    if depth == 0 {
        return comparison(random);
    }
    let [(left, lefts), (right, rights)] = [(); 2].map(|()| expression(random, depth - 1));
    let combined = |combine: fn(bool, bool) -> bool| lefts.iter().zip(&rights).map(|(a, b)| combine(*a, *b)).collect();
    match random.below(4) {
        0 => (format!("({left} and {right})"), combined(|a, b| a && b)),
        1 => (format!("({left} or {right})"), combined(|a, b| a || b)),
        2 => (format!("(not {left} and {right})"), combined(|a, b| !a && b)),
        _ => (format!("({left} or {right} and not {left})"), combined(|a, b| a || b)),
    }
}

fn comparison(random: &mut Random) -> (String, Vec<bool>) {
    let word = WORDS[random.below(WORDS.len())];
    let quoted = if random.below(2) == 0 { json!(word).to_string() } else { format!("`{word}`") };
    let (text, model): (String, Model) = match random.below(7) {
        0 => (format!("Name == {quoted}"), |word, name, _| name == word),
        1 => (format!("Meta.tag != {quoted}"), |word, _, tag| tag != word),
        2 => (format!("{quoted} in Tags"), |word, _, tag| tag == word),
        3 => (format!("{quoted} not in Name"), |word, name, _| !name.contains(word)),
        4 => (format!("Meta[\"tag\"] contains {quoted}"), |word, _, tag| tag.contains(word)),
        5 => (format!("Name matches `^{}`", regex::escape(word)), |word, name, _| name.starts_with(word)),
        _ => ("Name is not empty".to_owned(), |_, name, _| !name.is_empty()),
    };
    (text, pairs().map(|(name, tag)| model(word, name, tag)).collect())
}

#[test]
fn a_filter_selects_what_the_model_selects() {
    for seed in 0..SEEDS {
        let (text, matching) = expression(&mut Random(seed), seed as usize % 4);
        let expected = rows().into_iter().zip(matching).filter_map(|(row, matches)| matches.then_some(row)).collect();
        assert_eq!(Filter::parse(&text).and_then(|filter| filter.keep(rows())), Ok(expected), "seed {seed}: {text}");
    }
}

#[test]
fn a_damaged_filter_is_refused_with_a_position_or_is_the_opposite_of_its_negation() {
    for seed in 0..10 * SEEDS {
        let mut random = Random(seed);
        let mut characters: Vec<char> = expression(&mut random, 1).0.chars().collect();
        let at = random.below(characters.len());
        let from = random.below(characters.len());
        characters[at] = characters[from];
        let text: String = characters.into_iter().collect();
        let count = |text: &str| Ok(Filter::parse(text)?.keep(rows())?.len());
        match count(&text) {
            Ok(kept) => assert_eq!(count(&format!("not ({text})")), Ok(pairs().count() - kept), "seed {seed}: {text}"),
            Err(FilterError::Syntax { at, .. }) => assert!(at <= text.len() + 1, "seed {seed}: {text}"),
            Err(error) => assert!(matches!(error, FilterError::NoSuchField(_)), "seed {seed}: {text}: {error}"),
        }
    }
}
