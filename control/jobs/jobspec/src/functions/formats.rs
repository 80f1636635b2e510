//! YAML and CSV.

use crate::budget::BYTES_MAX;
use crate::eval::Value;
use ordered::CollectMap;

pub(super) fn apply(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("yamldecode", [text]) => template::yaml::parse(&text.text()?).map(|value| super::from_json(&value)),
        ("yamlencode", [value]) => {
            let mut text = String::new();
            write_yaml(value, 0, &mut text);
            super::bounded(text)
        }
        ("csvdecode", [text]) => csv_rows(&text.text()?),
        _ => None,
    }
}

/// Writes a value in block style. Strings are quoted, so that none is read as another type.
fn write_yaml(value: &Value, indent: usize, out: &mut String) {
    let start = |out: &mut String, first: bool| {
        if !first {
            out.push_str(&" ".repeat(indent));
        }
    };
    match value {
        Value::List(items) if !items.is_empty() => {
            for (at, item) in items.iter().enumerate() {
                start(out, at == 0);
                out.push_str("- ");
                write_yaml(item, indent + 2, out);
            }
        }
        Value::Map(fields) if !fields.is_empty() => {
            for (at, (key, value)) in fields.iter().enumerate() {
                start(out, at == 0);
                out.push_str(&format!("{}:", serde_json::Value::from(key.as_str())));
                let is_block = matches!(value, Value::List(items) if !items.is_empty())
                    || matches!(value, Value::Map(fields) if !fields.is_empty());
                if is_block {
                    out.push('\n');
                    out.push_str(&" ".repeat(indent + 2));
                } else {
                    out.push(' ');
                }
                write_yaml(value, indent + 2, out);
            }
        }
        // All of JSON is YAML.
        plain => out.push_str(&format!("{}\n", super::to_json(plain))),
    }
}

/// A map for each row, with the names of the first one. Long names may ask for far more memory than the text has.
fn csv_rows(text: &str) -> Option<Value> {
    let mut reader = csv::Reader::from_reader(text.as_bytes());
    let names = reader.headers().ok()?.clone();
    let mut bytes_left = BYTES_MAX;
    let mut rows = Vec::new();
    for record in reader.records() {
        let record = record.ok()?;
        let fields = names.iter().zip(&record).map(|(name, field)| (name.to_owned(), Value::Text(field.to_owned())));
        bytes_left =
            bytes_left.checked_sub(names.as_byte_record().as_slice().len() + names.len() * size_of::<Value>())?;
        rows.push(Value::Map(fields.collect_map()));
    }
    Some(Value::List(rows))
}
