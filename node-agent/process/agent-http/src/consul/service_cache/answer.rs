//! A server's list of a service's instances, and the responses that are derived from it. Each is encoded once.

use super::budget::Budget;
use super::query::{Format, Selection, URI_BYTES_MAX};
use bytes::Bytes;
use consul_api::{CatalogService, ServiceEntry};
use http_util::{Filter, HttpError, Offload, gzip_if_long};
use ordered::SharedSort;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// How many different selections of one answer are kept.
const VARIANTS_MAX: usize = 16;

pub static RENDERING: Offload = Offload::new();

pub struct Answer {
    pub index: u64,
    /// The body of `/v1/health/service/NAME` without parameters.
    pub body: Bytes,
    /// The oldest first. The readers that one change wakes share a cell, and so the work.
    variants: Mutex<VecDeque<(Selection, Arc<OnceCell<Encoded>>)>>,
}

#[derive(Clone)]
pub struct Encoded {
    pub body: Bytes,
    pub is_gzip: bool,
}

pub enum RenderError {
    /// The server would respond with the same error.
    Request(HttpError),
    /// There is no memory for the response, or the server's list is not understood.
    Unavailable,
}

impl Answer {
    pub fn new(index: u64, body: Bytes) -> Self {
        Self { index, body, variants: Mutex::default() }
    }

    pub async fn select(&self, selection: &Selection, budget: &Budget) -> Result<Encoded, RenderError> {
        if *selection == Selection::default() {
            return Ok(Encoded { body: self.body.clone(), is_gzip: false });
        }
        let cell = self.variant(selection);
        let encode = || {
            let body = self.body.clone();
            let selection = selection.clone();
            // Boxed, so that the readers who find the variant do not carry this future.
            Box::pin(async move {
                let rendered = RENDERING.run(move || render(&body, &selection)).await;
                let (body, is_gzip) = rendered.map_err(RenderError::Request)??;
                Ok(Encoded { body: budget.keep(body, URI_BYTES_MAX).ok_or(RenderError::Unavailable)?, is_gzip })
            })
        };
        cell.get_or_try_init(encode).await.cloned()
    }

    fn variant(&self, selection: &Selection) -> Arc<OnceCell<Encoded>> {
        let mut variants = self.variants.lock();
        if let Some((_, cell)) = variants.iter().find(|(known, _)| known == selection) {
            return Arc::clone(cell);
        }
        if variants.len() == VARIANTS_MAX {
            variants.pop_front();
        }
        let cell = Arc::new(OnceCell::new());
        variants.push_back((selection.clone(), Arc::clone(&cell)));
        cell
    }
}

/// The body for the selection, and whether it is compressed.
fn render(list: &[u8], selection: &Selection) -> Result<(Vec<u8>, bool), RenderError> {
    let mut rows = split(list).ok_or(RenderError::Unavailable)?;
    rows.retain(|(_, entry)| is_selected(entry, selection));
    if let Some(near) = &selection.near {
        // Only nodes with an agent have an id.
        rows.shared_sort_by_key(|(_, ServiceEntry { node, .. })| {
            near.distance(Some((&node.id, &*node.meta)).filter(|(id, _)| !id.is_empty()))
        });
    }
    let (texts, entries): (Vec<&[u8]>, Vec<ServiceEntry>) = rows.into_iter().unzip();
    let body = match selection.format {
        Format::Health if selection.filter.is_none() && !selection.pretty => {
            [b"[", &texts.join(&b',')[..], b"]"].concat()
        }
        Format::Health => encode(entries, selection)?,
        Format::Catalog => encode(
            entries.into_iter().map(|entry| CatalogService::new(entry.node, entry.service)).collect(),
            selection,
        )?,
    };
    let compressed = selection.gzip.then(|| gzip_if_long(&body)).flatten();
    Ok(compressed.map_or((body, false), |compressed| (compressed, true)))
}

fn is_selected(entry: &ServiceEntry, selection: &Selection) -> bool {
    selection.instances.matches_tags(&entry.service.tags)
        && selection.instances.matches_node_meta(&entry.node.meta)
        && selection.datacenter.as_ref().is_none_or(|wanted| entry.node.datacenter == *wanted)
        && (!selection.only_passing || entry.is_passing())
}

/// The elements of a JSON list without white space, each with its text.
fn split(list: &[u8]) -> Option<Vec<(&[u8], ServiceEntry)>> {
    let mut rest = list.strip_prefix(b"[")?.strip_suffix(b"]")?;
    let mut rows = Vec::new();
    while !rest.is_empty() {
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter();
        let entry = values.next()?.ok()?;
        let (text, after) = rest.split_at(values.byte_offset());
        rows.push((text, entry));
        rest = after.strip_prefix(b",").unwrap_or(after);
    }
    Some(rows)
}

fn encode<T: Serialize>(rows: Vec<T>, selection: &Selection) -> Result<Vec<u8>, RenderError> {
    let Some(filter) = &selection.filter else { return to_json(&rows, selection) };
    let values = rows.into_iter().map(|row| serde_json::json!(row)).collect();
    let kept = Filter::parse(filter).and_then(|filter| filter.keep(values));
    to_json(&kept.map_err(|error| RenderError::Request(error.into()))?, selection)
}

fn to_json(rows: &impl Serialize, selection: &Selection) -> Result<Vec<u8>, RenderError> {
    http_util::encode_json(rows, selection.pretty).map_err(RenderError::Request)
}
