//! Specifications of namespaces, quotas, node pools, volumes and variables: in HCL, or in the JSON that `inspect` prints.

use super::input::read_file;
use anyhow::{Context, Result, bail};
use document::Reader;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::path::Path;

/// Reads a file that describes a `what`, in the form in which the API takes it.
pub fn read<T, W>(file: &Path, is_json: bool, what: &str, from: impl FnOnce(&mut Reader<'_>) -> T) -> Result<W>
where
    W: DeserializeOwned + for<'a> From<&'a T>,
{
    let (name, text) = read_file(file)?;
    if is_json {
        serde_json::from_str(&text).with_context(|| format!("failed to parse {name} as a JSON {what} specification"))
    } else {
        from_hcl(name, text, what, from).map(|spec| W::from(&spec))
    }
}

/// Reads HCL. Every problem is reported with its position.
pub fn from_hcl<T>(name: String, text: String, what: &str, from: impl FnOnce(&mut Reader<'_>) -> T) -> Result<T> {
    let files = [(name, text)];
    let mut reader = Reader::new(&files);
    let spec = from(&mut reader);
    match reader.into_problems() {
        problems if problems.is_empty() => Ok(spec),
        problems => bail!("invalid {what} specification:\n{}", config::ConfigError { problems }),
    }
}

/// A file's name and text, converted to HCL if it is HCL's JSON form. Objects become blocks, except below the keys in
/// `maps`.
pub fn json_as_hcl(name: String, text: String, maps: &[&str]) -> Result<(String, String)> {
    if !usertext::json::is_object(&text) {
        return Ok((name, text));
    }
    let value: Value = usertext::json::parse(&text).with_context(|| format!("{name} is not valid JSON"))?;
    let body = value.as_object().map(|fields| hcl_body(fields, maps)).transpose();
    let body = body.with_context(|| format!("failed to read {name}"))?;
    Ok((format!("{name} (as HCL)"), body.unwrap_or_default()))
}

fn hcl_body(fields: &Map<String, Value>, maps: &[&str]) -> Result<String> {
    let literal = |value: &Value| value.to_string().replace("${", "$${").replace("%{", "%%{");
    let mut text = String::new();
    for (key, value) in fields.iter().filter(|(key, value)| *key != "//" && !value.is_null()) {
        if key.is_empty() || !key.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_') {
            bail!("unknown key {key:?}");
        }
        let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        match items.iter().map(Value::as_object).collect::<Option<Vec<_>>>() {
            Some(objects) if maps.contains(&key.as_str()) => {
                text += &format!(
                    "{key} = {}\n",
                    literal(&Value::Object(
                        objects.into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())).collect()
                    ))
                );
            }
            Some(objects) => {
                for block in objects {
                    text += &format!("{key} {{\n{}}}\n", hcl_body(block, maps)?);
                }
            }
            None => text += &format!("{key} = {}\n", literal(value)),
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_objects_become_blocks_or_maps() {
        let convert = |text: &str| json_as_hcl("v".to_owned(), text.to_owned(), &["meta"]).ok().map(|(_, text)| text);
        let expected = "a {\nb = \"$${x}\"\n}\na {\n}\nmeta = {\"k/1\":\"v\"}\nn = [1]\n";
        let json = r#"{"a": [{"b": "${x}"}, {}], "meta": [{"k/1": "v"}], "n": [1], "z": null}"#;
        assert_eq!(convert(json).as_deref(), Some(expected));
        assert_eq!(convert(r#"{"a = 1\nb": 2}"#), None);
    }
}
