//! Layout hashes of pinned maps. After an upgrade, a new program keeps using each map whose hash is
//! unchanged, whatever happened to the others.

use crate::{TYPES, maps::DEFINITIONS, ring::SIZES_TEXT};

/// Encodings of map contents that the types do not express. Change the text whenever the encoding changes.
const ENCODINGS: &[(&str, &str)] =
    &[("ring_heads", SIZES_TEXT), ("ring_slots", SIZES_TEXT), ("entry_flows", "held=20,4,16,24")];

/// Maps that contain indices or ids defined by other maps. When those maps are recreated, the numbers change meaning,
/// so the referring map must be recreated too; old programs keep the old one.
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

/// Types and fields whose name in layout hashes and stored layouts differs from their name in Rust. Renaming a shared
/// type or field without an entry here would make an upgrade discard the maps that hold it.
const STORED_NAMES: &[(&str, &str)] = &[
    ("CacheBucket", "Bucket"),
    ("CacheEntry", "Way"),
    ("CachedEndpoint", "NearEndpoint"),
    ("CachedNode", "NearNode"),
    ("EventFilter", "Listen"),
    ("IntentionKey", "Attempt"),
    ("PacketInfo", "Who"),
    ("PeerKey", "Sender"),
    ("TailCallState", "Parked"),
    ("cache_bucket", "bucket"),
    ("cache_key", "way"),
    ("dsr", "direct"),
    ("external_ipv6", "edge"),
    ("host_veth", "inlet"),
    // Occupies what is zeroed padding in maps of older releases, so those stay usable.
    ("host_veth_peer", "pad"),
    ("ipv6_prefix", "twins"),
    ("is_new_flow", "opens"),
    ("is_redirected", "is_steered"),
    ("needs_proxy", "is_routed"),
    ("original_dst", "dialled"),
    ("original_dst_port", "dialled_port"),
    ("original_src_port", "original_port"),
    ("overlay_addr", "mesh"),
    ("reject_reason", "answer"),
    ("resolved_at", "asked"),
    ("sample_rate", "every"),
    ("value", "held"),
];

/// Maximum nesting depth of the types that are hashed.
const DEPTH_MAX: u32 = 4;

/// A hash of a map's layout: its kind and size, its types with their fields, and the encoding of its contents. `None`
/// if no map has this name.
pub fn layout_hash(map: &str) -> Option<u64> {
    let (name, definition) = DEFINITIONS.iter().find(|(name, _)| *name == map)?;
    let encoding = fnv(0xcbf2_9ce4_8422_2325, encoding_of(map).unwrap_or_default());
    let hash = hash_with_types(fnv(encoding, name), definition, DEPTH_MAX);
    let dependencies = INDEX_DEPENDENCIES.iter().filter(|(named, _)| named == name).flat_map(|(_, of)| *of);
    Some(dependencies.filter_map(|of| layout_hash(of)).fold(hash, |hash, of| (hash ^ of).wrapping_mul(PRIME)))
}

/// The encoding of a map's contents, if its types do not express it.
pub fn encoding_of(map: &str) -> Option<&'static str> {
    ENCODINGS.iter().find(|(name, _)| *name == map).map(|(_, encoding)| *encoding)
}

/// The name of a map's first type parameter: the element type of an array.
pub fn element_type(map: &str) -> Option<&'static str> {
    let (_, definition) = DEFINITIONS.iter().find(|(name, _)| *name == map)?;
    definition.split_once('<')?.1.split(',').next()
}

/// The fields of a shared type, as text: `name:type;` for each.
pub fn fields_of(shared: &str) -> Option<&'static str> {
    TYPES.iter().find(|(name, _)| *name == shared).map(|(_, fields)| *fields)
}

/// The name of a shared type or field in layout hashes and stored layouts.
pub fn stored_name(name: &str) -> &str {
    STORED_NAMES.iter().find(|(rust, _)| *rust == name).map_or(name, |(_, stored)| stored)
}

const PRIME: u64 = 0x0000_0100_0000_01b3;

/// FNV-1a over a text and the definitions of the types that it names.
fn hash_with_types(hash: u64, text: &str, depth: u32) -> u64 {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|_| depth > 0);
    let fields = words.filter_map(|word| TYPES.iter().find(|(name, _)| *name == word));
    let hash = hash_stored_names(hash, text);
    fields.fold(hash, |hash, (_, fields)| hash_with_types(hash, fields, depth - 1))
}

/// FNV-1a over a text in which each identifier is replaced by its stored name.
fn hash_stored_names(hash: u64, text: &str) -> u64 {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    text.split_inclusive(is_separator).fold(hash, |hash, token| {
        let (name, separator) = token.split_at(token.trim_end_matches(is_separator).len());
        fnv(fnv(hash, stored_name(name)), separator)
    })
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
        assert_ne!(hash_with_types(0, "Array<CacheBucket,>1", 1), plain, "its fields count");
        assert_ne!(
            hash_with_types(0, "Array<CacheBucket,>1", 2),
            hash_with_types(0, "Array<CacheBucket,>1", 1),
            "and theirs"
        );
        assert_eq!(hash_with_types(0, "Array<u32,>1", 4), fnv(0, "Array<u32,>1"));
        assert_eq!(
            hash_with_types(0, "host_veth:u32;host_veth_peer:u32;", 1),
            fnv(0, "inlet:u32;pad:u32;"),
            "padding that came into use"
        );
    }

    /// The hashes are part of the pins' names. Change one only together with the layout of its map.
    #[test]
    fn layout_hashes_are_stable() {
        let expected: [(&str, u64); 65] = [
            ("vips", 0x1835_fc57_5235_a468),
            ("policies", 0x8f6c_4737_1d1a_6bf6),
            ("sources", 0x994a_7c3e_b8be_4c96),
            ("workloads", 0x12ef_8b48_9ca5_8b09),
            ("intentions", 0xf5c3_cea2_1db0_355f),
            ("egress_rules", 0x3813_4ecb_7f99_f6eb),
            ("egress_denials", 0xb370_89a5_b98d_be6a),
            ("affinities", 0x1f0a_dad7_8dbe_1662),
            ("fragments", 0xdb91_ada3_cd57_7e9b),
            ("ring_heads", 0x365a_f8b1_7c81_cf9c),
            ("ring_slots", 0x4835_0b3a_ac51_0387),
            ("backends", 0x49bf_346d_d07b_8c0c),
            ("nodes", 0x4052_1b9f_aee5_f1f0),
            ("tunnels", 0xa62d_8153_119b_9de2),
            ("node_by_addr", 0x8de1_563e_7c3b_970c),
            ("near_nodes", 0xc855_2981_54a4_4373),
            ("next_hops", 0x2c0d_3e68_4066_9e3a),
            ("vlans", 0xef28_9dcb_b6ba_773d),
            ("tag", 0x4c3d_e41a_1edc_a5bc),
            ("blocks", 0x1286_d74d_8506_c331),
            ("edges", 0x4475_7620_1cea_797c),
            ("peer_edges", 0x9ed7_88a3_baa9_16aa),
            ("outsiders", 0x1ba9_cf85_0c70_0be0),
            ("outside_clients", 0xac5d_407d_35c1_916a),
            ("endpoints", 0xa35e_0578_6497_94e7),
            ("near_endpoints", 0x833c_d43f_bc56_df3e),
            ("uplink", 0xc3d9_1e5f_ece6_3a46),
            ("entry_flows", 0xf0b6_d5e3_39df_97d4),
            ("flows", 0x48af_8c5a_bb88_abbd),
            ("aliases", 0x7ef0_eb91_0c63_518b),
            ("alias_hints", 0xb2b9_2e10_f4d1_4d49),
            ("peers", 0xa466_3b8c_af43_fe13),
            ("more_peers", 0x6f99_0649_4bcb_b4a5),
            ("backend_counters", 0x62a6_6c3a_3214_b9b0),
            ("resets", 0x6459_24f1_bd87_6f8b),
            ("backend_resets", 0x8bc4_10c1_ca95_1457),
            ("reasons", 0x0318_42f9_489a_3e9f),
            ("programs", 0xcf65_2fab_ea9a_c070),
            ("tc_programs", 0x41fe_0fb6_d60b_96f9),
            ("parked", 0xef0e_0a08_d686_a76d),
            ("scope", 0xdd11_0ffb_1cef_6cb4),
            ("dns_answers", 0x76ec_598b_ebaa_b2ac),
            ("dns_zone", 0xf35f_9dba_6cf3_e476),
            ("unresolved", 0x8abb_e9da_7569_d0fa),
            ("listen", 0xc460_614c_976a_2e32),
            ("who", 0x334f_7dbe_bd96_b64f),
            ("events", 0xcc1d_3149_47ff_2ff0),
            ("traffic", 0x91da_70f5_e3f3_d22f),
            ("other_traffic", 0x25e7_2327_e0f5_25cc),
            ("wake_requests", 0x2931_2b2a_8d14_b7ea),
            ("unmatched", 0x32d7_1f34_92a2_4b0a),
            ("vip_span", 0x173e_6cc4_927d_a91c),
            ("attempts", 0xd6a2_8e09_edae_0ad4),
            ("refused_flows", 0xa1e2_b4ac_be97_086a),
            ("retired_ports", 0x719a_852d_1506_9e32),
            ("stale_nodes", 0x16c8_7813_a895_b2ae),
            ("generation", 0x3ccd_8d52_78dd_bafa),
            ("socket_traffic", 0x12cd_2c64_1d34_5584),
            ("mesh_ports", 0x310a_7af3_63f7_813c),
            ("mesh_rules", 0x3446_cfdd_a707_80e3),
            ("mesh_netns", 0x6179_107d_8a3a_df20),
            ("mesh_listeners", 0x20ae_1edb_d348_e665),
            ("mesh_handshakes", 0x92b9_745a_447d_ae16),
            ("mesh_sockets", 0xa7cc_0bd6_b7df_5c43),
            ("firewall", 0xa847_25a1_6a8d_a683),
        ];
        let actual: [_; maps::NAMES.len()] =
            core::array::from_fn(|i| (maps::NAMES[i], layout_hash(maps::NAMES[i]).unwrap()));
        assert!(actual[..] == expected[..], "{actual:x?}");
    }
}
