//! Assembles a restored snapshot: once all of its chunks are in the log, every server replaces the final command by one
//! that contains the whole snapshot.

use crate::state::evals;
use catalog::Catalog;
use cluster_state::{
    CatalogImage, Command, Envelope, EvalTrigger, Evaluation, PendingRestore, RestoreScope, RestoreStep,
};
use model::{EvalId, Timestamp};
use std::io;
use std::io::Read;
use std::sync::Arc;

/// Returns the command to apply. If the requested restore is missing or incomplete, the command stays unchanged and the
/// catalog refuses it.
pub(crate) fn assemble(catalog: &Catalog, envelope: Envelope) -> Envelope {
    let Command::ChunkedRestore(RestoreStep::Commit { restore_id, chunks, first_eval, scope }) = envelope.command
    else {
        return envelope;
    };
    let is_complete = |known: &PendingRestore| known.id == restore_id && known.chunks.len() == chunks as usize;
    let image = catalog.pending_restore().filter(is_complete).and_then(|pending| read(&pending).ok());
    match image {
        Some(image) => {
            let image = match scope {
                RestoreScope::Everything => image,
                RestoreScope::Consul => catalog.image_with_consul_data_of(image),
            };
            let evals = evals_of(&image, first_eval, envelope.proposed_at);
            Envelope { command: Command::RestoreCatalog { image: Box::new(image), evals }, ..envelope }
        }
        None => envelope,
    }
}

fn read(pending: &PendingRestore) -> Result<CatalogImage, wire::snapshot::DecodeError> {
    wire::snapshot::read(ChunkReader { chunks: &pending.chunks, offset: 0 })
}

struct ChunkReader<'d> {
    chunks: &'d [Arc<Vec<u8>>],
    /// Offset within the first chunk.
    offset: usize,
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some((first, rest)) = self.chunks.split_first() {
            let left = &first[self.offset..];
            if left.is_empty() {
                self.chunks = rest;
                self.offset = 0;
                continue;
            }
            let count = left.len().min(into.len());
            into[..count].copy_from_slice(&left[..count]);
            self.offset += count;
            return Ok(count);
        }
        Ok(0)
    }
}

/// An evaluation for every job, because what runs now will differ from what the snapshot says.
fn evals_of(image: &CatalogImage, first: EvalId, now: Timestamp) -> Vec<Evaluation> {
    let newest = image.jobs.iter().filter_map(|record| record.versions.first());
    let numbered = newest.zip(0..).map(|(job, number)| Evaluation {
        id: EvalId::from_random(first.0.as_u128() ^ number),
        created_at: now,
        modified_at: now,
        ..evals::for_job(job, EvalTrigger::JobRegister)
    });
    numbered.collect()
}
