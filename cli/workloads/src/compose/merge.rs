//! Combines the changes that two commands have made to a project's record at the same time.

use serde_json::{Map, Value};

/// Applies to `theirs` what `ours` has changed in `base`. Arrays are sets, and `null` is an absent value. Where both have
/// changed the same value, ours counts.
pub(super) fn merge(base: &Value, ours: &Value, theirs: &Value) -> Value {
    match (ours, theirs) {
        _ if ours == base => theirs.clone(),
        _ if theirs == base => ours.clone(),
        (Value::Object(our_fields), Value::Object(their_fields)) => {
            let mut merged = Map::new();
            for key in our_fields.keys().chain(their_fields.keys()) {
                let value = merge(&base[key], &ours[key], &theirs[key]);
                if !value.is_null() {
                    merged.insert(key.clone(), value);
                }
            }
            Value::Object(merged)
        }
        (Value::Array(ours), Value::Array(theirs)) => {
            let base = base.as_array().map_or(&[][..], Vec::as_slice);
            let kept = theirs.iter().filter(|item| ours.contains(item) || !base.contains(item));
            let added = ours.iter().filter(|item| !base.contains(item) && !theirs.contains(item));
            kept.chain(added).cloned().collect()
        }
        _ => ours.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_value_that_only_one_has_changed_is_taken_as_it_is() {
        let base = json!({ "adopted": ["app:1", "sha256:a"] });
        let ours = json!({ "adopted": ["app:2", "sha256:a"] });
        assert_eq!([merge(&base, &ours, &base), merge(&base, &base, &ours)], [ours.clone(), ours]);
    }

    #[test]
    fn the_changes_of_both_are_kept() {
        let base = json!({ "images": { "db": "1", "web": "1", "old": "1" }, "stopped": ["a", "b"], "both": 1 });
        let ours = json!({ "images": { "db": "1", "web": "2" }, "stopped": ["b", "c"], "both": 2 });
        let theirs =
            json!({ "images": { "db": "2", "web": "1", "old": "1", "new": "1" }, "stopped": ["a", "d"], "both": 3 });
        let expected = json!({ "images": { "db": "2", "web": "2", "new": "1" }, "stopped": ["d", "c"], "both": 2 });
        assert_eq!(merge(&base, &ours, &theirs), expected);
    }
}
