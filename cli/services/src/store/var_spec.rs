//! The input of `meshctl var put`: arguments, and a specification in Nomad's HCL or JSON.

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use cli_base::input::{read_argument, read_file};
use cli_base::spec_file;
use document::Reader;
use std::collections::BTreeMap;
use std::path::Path;
use usertext::encoding::has_extension;
use usertext::json::{self, Fields};

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum Format {
    Hcl,
    #[default]
    Json,
}

#[derive(Debug, Default, PartialEq)]
pub struct VariableSpec {
    pub path: String,
    pub namespace: Option<String>,
    /// The index at which the variable was last changed when it was described.
    pub modify_index: Option<u64>,
    pub items: BTreeMap<String, String>,
}

impl VariableSpec {
    /// Either of the first two arguments may refer to a description. A path and items on the command line take
    /// precedence over it.
    pub fn from_arguments(path: &str, items: &[String], format: Format) -> Result<Self> {
        let is_file_reference = |argument: &str| argument == "-" || argument.starts_with('@');
        let (mut spec, items) = match items {
            _ if is_file_reference(path) => (Self::open(path, format)?, items),
            [first, rest @ ..] if is_file_reference(first) => {
                (Self { path: path.to_owned(), ..Self::open(first, format)? }, rest)
            }
            _ => (Self { path: path.to_owned(), ..Self::default() }, items),
        };
        for item in items {
            let (name, value) =
                item.split_once('=').with_context(|| format!("invalid item `{item}`: expected NAME=VALUE"))?;
            spec.items.insert(name.to_owned(), item_value(value)?);
        }
        ensure!(
            !spec.path.is_empty(),
            "the variable's path is missing; pass it as the first argument, or set `path` in the file"
        );
        ensure!(!spec.items.is_empty(), "the variable has no items; pass NAME=VALUE, or set `items` in a file");
        Ok(spec)
    }

    fn open(argument: &str, format: Format) -> Result<Self> {
        let (name, text) = read_file(Path::new(argument.strip_prefix('@').unwrap_or(argument)))?;
        let format = if has_extension(&name, &["json"]) {
            Format::Json
        } else if has_extension(&name, &["hcl"]) || !json::is_object(&text) {
            Format::Hcl
        } else {
            format
        };
        match format {
            Format::Hcl => spec_file::from_hcl(name, text, "variable", parse_hcl),
            Format::Json => {
                from_json(&text).with_context(|| format!("failed to parse {name} as a JSON variable specification"))
            }
        }
    }
}

/// `\\@` begins a value with an `@`.
fn item_value(text: &str) -> Result<String> {
    match text.strip_prefix("\\@") {
        Some(rest) => Ok(format!("@{rest}")),
        None => String::from_utf8(read_argument(text)?).with_context(|| format!("{text} is not UTF-8 text")),
    }
}

fn parse_hcl(reader: &mut Reader<'_>) -> VariableSpec {
    let mut top = reader.top();
    top.name = "a variable";
    let spec = VariableSpec {
        path: reader.text(&mut top, "path").unwrap_or_default(),
        namespace: reader.text(&mut top, "namespace"),
        modify_index: reader.number(&mut top, "modify_index", 0, u64::MAX),
        items: reader.text_map(&mut top, "items"),
    };
    // These appear in a variable's output, and are ignored on input.
    for key in ["create_index", "create_time", "modify_time"] {
        top.take(key);
    }
    reader.finish(top, &[("lock", "`meshctl lock` runs a program while it holds a lock")]);
    spec
}

fn from_json(text: &str) -> Result<VariableSpec> {
    let mut fields = Fields::new(json::parse(text)?)?;
    let spec = VariableSpec {
        path: fields.take("Path")?.unwrap_or_default(),
        namespace: fields.take("Namespace")?,
        modify_index: fields.take("ModifyIndex")?,
        items: fields.take("Items").context("`Items` must be a map of strings")?.unwrap_or_default(),
    };
    let unknown = fields.unknown(&["CreateIndex", "CreateTime", "ModifyTime", "Lock"]);
    if !unknown.is_empty() {
        eprintln!("Warning: ignoring unknown fields: {}", unknown.join(", "));
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(path: &str, items: &[&str]) -> Result<VariableSpec> {
        let items: Vec<String> = items.iter().map(|item| (*item).to_owned()).collect();
        VariableSpec::from_arguments(path, &items, Format::default())
    }

    fn items(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_variable_is_described_in_hcl_or_json() {
        let dir = tempfile::tempdir().unwrap();
        let hcl =
            "namespace = \"prod\"\npath = \"app/db\"\ncreate_index = 3\nmodify_index = 7\nitems {\n  user = \"a\"\n}";
        let json = r#"{ "Namespace": "prod", "path": "app/db", "ModifyIndex": 7, "Items": { "user": "a" } }"#;
        let expected = VariableSpec {
            path: "app/db".to_owned(),
            namespace: Some("prod".to_owned()),
            modify_index: Some(7),
            items: items(&[("user", "a")]),
        };
        for (file, text) in [("a.hcl", hcl), ("a.json", json), ("a", json), ("B.HCL", hcl), ("b", hcl)] {
            let file = dir.path().join(file);
            std::fs::write(&file, text).unwrap();
            assert_eq!(given(&format!("@{}", file.display()), &[]).unwrap(), expected, "{}", file.display());
        }
        let file = format!("@{}", dir.path().join("a.hcl").display());
        let other = given("app/other", &[&file, "user=b", "port=1"]).unwrap();
        assert_eq!((other.path.as_str(), other.items), ("app/other", items(&[("port", "1"), ("user", "b")])));
    }

    #[test]
    fn an_items_value_may_be_a_files_content() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key.pem");
        std::fs::write(&file, "secret\n").unwrap();
        let read = given("app", &[&format!("key=@{}", file.display()), "at=\\@home", "b=c=d"]).unwrap();
        assert_eq!(read.items, items(&[("at", "@home"), ("b", "c=d"), ("key", "secret\n")]));
    }

    #[test]
    fn a_variable_without_items_is_rejected() {
        assert!(given("app", &[]).unwrap_err().to_string().contains("NAME=VALUE"));
        assert!(given("app", &["x"]).unwrap_err().to_string().contains("invalid item `x`"));
    }

    #[test]
    fn an_index_of_the_wrong_type_does_not_turn_off_the_check() {
        let error = from_json(r#"{ "Path": "a", "ModifyIndex": "7", "Items": { "a": "b" } }"#).unwrap_err();
        assert_eq!(error.to_string(), "invalid field `ModifyIndex`");
    }
}
