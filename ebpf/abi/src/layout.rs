//! Layout hashes of pinned maps. After an upgrade, a new program keeps using each map whose hash is
//! unchanged, whatever happened to the others.

use crate::{TYPES, maps::DEFINITIONS, ring::SIZES_TEXT};

/// Meanings of map contents that no type expresses. Change the text when contents come to mean something
/// else.
const ENCODINGS: &[(&str, &str)] =
    &[("ring_heads", SIZES_TEXT), ("ring_slots", SIZES_TEXT), ("entry_flows", "held=20,4,16,24")];

/// Maps whose contents are indices or ids defined by other maps. When those other maps are created anew,
/// their numbers change meaning, so the map that refers to them must be created anew, too; old programs keep
/// the old one.
const INDEX_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("ring_heads", &["ring_slots"]),
    ("ring_slots", &["backends"]),
    ("backend_counters", &["backends"]),
    ("entry_flows", &["backends", "vips"]),
    ("policies", &["vips"]),
    ("resets", &["vips"]),
    ("sources", &["vips"]),
    ("intentions", &["workloads"]),
    ("dns_answers", &["dns_zone"]),
];

/// A field that replaced padding. Maps from before that stay usable: they hold zero there.
const FORMER_PADDING: (&str, &str) = ("outlet:u32;", "pad:u32;");

/// How deeply types within types are followed.
const DEPTH_MAX: u32 = 4;

/// A hash of a map's layout: its kind and size, its types with their fields, and the meaning of its contents.
/// None if no map has this name.
pub fn layout_hash(map: &str) -> Option<u64> {
    let (name, definition) = DEFINITIONS.iter().find(|(name, _)| *name == map)?;
    let encoding = fnv(0xcbf2_9ce4_8422_2325, encoding_of(map).unwrap_or_default());
    let hash = hash_with_types(fnv(encoding, name), definition, DEPTH_MAX);
    let dependencies = INDEX_DEPENDENCIES.iter().filter(|(named, _)| named == name).flat_map(|(_, of)| *of);
    Some(dependencies.filter_map(|of| layout_hash(of)).fold(hash, |hash, of| (hash ^ of).wrapping_mul(PRIME)))
}

/// What a map's contents mean, if no type expresses it.
pub fn encoding_of(map: &str) -> Option<&'static str> {
    ENCODINGS.iter().find(|(name, _)| *name == map).map(|(_, encoding)| *encoding)
}

/// The name of a map's value type; for maps with keys, of the key type, too.
pub fn element_type(map: &str) -> Option<&'static str> {
    let (_, definition) = DEFINITIONS.iter().find(|(name, _)| *name == map)?;
    definition.split_once('<')?.1.split(',').next()
}

/// The fields of a shared type, as text: `name:type;` for each.
pub fn fields_of(shared: &str) -> Option<&'static str> {
    TYPES.iter().find(|(name, _)| *name == shared).map(|(_, fields)| *fields)
}

const PRIME: u64 = 0x0000_0100_0000_01b3;

/// FNV-1a over a text and the definitions of the types that it names.
fn hash_with_types(hash: u64, text: &str, depth: u32) -> u64 {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|_| depth > 0);
    let fields = words.filter_map(|word| TYPES.iter().find(|(name, _)| *name == word));
    let hash = match text.split_once(FORMER_PADDING.0) {
        Some((before, after)) => fnv(fnv(fnv(hash, before), FORMER_PADDING.1), after),
        None => fnv(hash, text),
    };
    fields.fold(hash, |hash, (_, fields)| hash_with_types(hash, fields, depth - 1))
}

fn fnv(hash: u64, text: &str) -> u64 {
    text.bytes().fold(hash, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::maps;

    #[test]
    fn a_layout_follows_the_types_that_a_map_holds_and_no_others() {
        assert_eq!(layout_hash("nobody"), None);
        for (i, name) in maps::NAMES.iter().enumerate() {
            let layout = layout_hash(name);
            assert!(layout.is_some() && maps::NAMES[..i].iter().all(|other| layout_hash(other) != layout), "{name}");
        }
        let plain = fnv(0, "Array<Bucket,>1");
        assert_ne!(hash_with_types(0, "Array<Bucket,>1", 1), plain, "its fields count");
        assert_ne!(hash_with_types(0, "Array<Bucket,>1", 2), hash_with_types(0, "Array<Bucket,>1", 1), "and theirs");
        assert_eq!(hash_with_types(0, "Array<u32,>1", 4), fnv(0, "Array<u32,>1"));
        assert_eq!(
            hash_with_types(0, "inlet:u32;outlet:u32;", 1),
            fnv(0, "inlet:u32;pad:u32;"),
            "padding that came into use"
        );
    }
}
