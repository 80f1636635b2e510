//! JSON output, for `-json` and `-t`.

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::marker::PhantomData;

/// A reply that is shown either as text or as JSON. The JSON is the server's own, with fields that `T` does not have.
pub struct Reply<T> {
    json: Value,
    typed: PhantomData<T>,
}

impl<T: DeserializeOwned> Reply<T> {
    pub fn json(&self) -> &Value {
        &self.json
    }

    pub fn decode(&self) -> Result<T> {
        from_value(&self.json).context("failed to decode the response")
    }

    /// Prints the JSON, or the text that `render` makes.
    pub fn print(&self, as_json: bool, render: impl FnOnce(T) -> String) -> Result<()> {
        if as_json {
            print_json(&self.json);
        } else {
            println!("{}", render(self.decode()?));
        }
        Ok(())
    }
}

impl<'de, T> Deserialize<'de> for Reply<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { json: Value::deserialize(deserializer)?, typed: PhantomData })
    }
}

/// Decodes by way of bytes, as other replies are decoded, so that the binary needs only one decoder for each type.
fn from_value<T: DeserializeOwned>(json: &Value) -> serde_json::Result<T> {
    serde_json::from_slice(json.to_string().as_bytes())
}

/// Prints the value as JSON, or through the template that was set with `-t`.
pub fn print_json(value: &Value) {
    match super::go_template::render_if_set(value) {
        None => println!("{value:#}"),
        Some(Ok(text)) => super::print_document(&text),
        Some(Err(error)) => {
            eprintln!("Error: {error:#}");
            std::process::exit(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nomad_api::replies::JobAction;

    #[test]
    fn a_reply_keeps_fields_that_its_type_lacks() {
        let reply: Reply<JobAction> = serde_json::from_str(r#"{ "Name": "flush", "AddedLater": 1 }"#).unwrap();
        assert_eq!(reply.decode().unwrap().name, "flush");
        assert_eq!(reply.json(), &serde_json::json!({ "Name": "flush", "AddedLater": 1 }));
    }
}
