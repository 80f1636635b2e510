//! Suggestions for misspelt names.

/// Comparing costs the product of the lengths, and a longer name is no typo.
const NAME_BYTES_MAX: usize = 64;

/// The candidate that is most similar to a misspelt name, if any is close enough.
pub fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let distance_max = (name.len() / 3).clamp(1, 3);
    let of_similar_length = candidates.filter(|known| known.len().abs_diff(name.len()) <= distance_max);
    let distances = of_similar_length.map(|known| (strsim::damerau_levenshtein(known, name), known));
    distances
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, known)| known)
}
