//! Decodes the JSON frames in which a node streams a file. Unlike plain text, they keep a quiet connection open.

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use std::io::{BufReader, Read};

/// A heartbeat has only default values.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Frame {
    pub file: String,
    /// Where the data ends in that file.
    pub offset: u64,
    data: String,
}

impl Frame {
    pub(crate) fn data(&self) -> Result<Vec<u8>> {
        STANDARD.decode(&self.data).context("invalid log data")
    }
}

pub(crate) fn frames(body: impl Read) -> impl Iterator<Item = Result<Frame>> {
    let frames = serde_json::Deserializer::from_reader(BufReader::new(body)).into_iter();
    frames.map(|frame| frame.context("the connection to the node was lost"))
}
