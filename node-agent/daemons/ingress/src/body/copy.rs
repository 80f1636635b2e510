//! Moves a body from its source to a sink. Nothing is held back: the sink is flushed whenever the source has to wait.

use crate::body::{Data, Replay, Sink, Source, StreamError};
use crate::filters::{Compressor, Flush};
use crate::transport::{Buffer, Reader, Writer};
use http_codec::Framing;
use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

/// From this size on, two calls of `splice` cost less than copying.
const SPLICE_BYTES_MIN: usize = 16 << 10;
/// A stream of unknown length is copied again once less than this arrives at a time.
const TRICKLE_BYTES_MAX: usize = 4 << 10;
/// How many bytes are compressed before the task yields to other requests.
const COMPRESSED_BYTES_PER_YIELD: usize = 16 << 10;

/// Which side of a copy has failed.
#[derive(Debug)]
pub enum CopyError {
    Read(StreamError),
    Write(StreamError),
}

impl CopyError {
    pub fn cause(&self) -> &StreamError {
        let (Self::Read(cause) | Self::Write(cause)) = self;
        cause
    }
}

/// The state of a copy, for others to look at while it runs.
#[derive(Default)]
pub struct Progress {
    /// Bytes passed to the sink.
    pub bytes: Cell<u64>,
    /// The copy is waiting for its source, or that has failed.
    pub is_reading: Cell<bool>,
}

impl Progress {
    fn add(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() + bytes as u64);
    }
}

/// Copies a body to its end, with its trailers, and flushes the sink.
pub async fn copy(source: &mut Source<'_>, sink: &mut Sink<'_>, progress: &Progress) -> Result<(), CopyError> {
    while !source.is_done() {
        poll_fn(|cx| poll_source(cx, source, sink, progress)).await?;
        let is_last = source.has_ended() && source.trailers().is_none();
        let data = source.take();
        let length = data.len();
        progress.add(length);

        // The sink usually takes the data at once, and otherwise hands it back to be sent with waiting.
        if let Some(data) = sink.try_send(data, is_last).map_err(CopyError::Write)? {
            sink.send(data).await.map_err(CopyError::Write)?;
        }

        // Between two plain sockets, the kernel can move the bulk of a large body without copying it through here.
        if source.spliceable().is_some_and(|left| is_worth_splicing(left, length))
            && let Some(writer) = sink.splice_target()
        {
            Box::pin(splice(source, writer, progress)).await?;
        }
    }
    sink.finish(source.trailers()).map_err(CopyError::Write)?;
    poll_fn(|cx| sink.poll_flush(cx)).await.map_err(CopyError::Write)
}

/// `left` is `u64::MAX` for a body of unknown length, which is judged by the size of its last read instead.
#[inline]
fn is_worth_splicing(left: u64, last_read: usize) -> bool {
    if left == u64::MAX { last_read >= SPLICE_BYTES_MIN } else { left >= SPLICE_BYTES_MIN as u64 }
}

/// Like [`copy`], for a body that may have to be sent again. It begins with what earlier attempts have taken from the
/// source.
pub async fn copy_recorded(
    source: &mut Source<'_>,
    sink: &mut Sink<'_>,
    progress: &Progress,
    replay: &Replay,
) -> Result<(), CopyError> {
    let mut data = Data::Shared(replay.recorded());
    let mut is_last = source.is_done() && source.trailers().is_none();
    progress.bytes.set(0);
    loop {
        progress.add(data.len());
        if let Some(data) = sink.try_send(data, is_last).map_err(CopyError::Write)? {
            sink.send(data).await.map_err(CopyError::Write)?;
        }
        // Recording stops when the body outgrows the limit, or when a response has been accepted.
        if source.is_done() || !replay.is_recording() {
            return copy(source, sink, progress).await;
        }
        poll_fn(|cx| poll_source(cx, source, sink, progress)).await?;
        is_last = source.has_ended() && source.trailers().is_none();
        data = source.take();
        replay.record(&data);
    }
}

/// Waits for the source, and meanwhile flushes and watches the sink.
fn poll_source(
    cx: &mut Context<'_>,
    source: &mut Source<'_>,
    sink: &mut Sink<'_>,
    progress: &Progress,
) -> Poll<Result<(), CopyError>> {
    progress.is_reading.set(false);
    if let Poll::Ready(ready) = source.poll_ready(cx) {
        progress.is_reading.set(ready.is_err());
        return Poll::Ready(ready.map_err(CopyError::Read));
    }
    ready!(sink.poll_flush(cx)).map_err(CopyError::Write)?;
    if sink.poll_closed(cx).is_ready() {
        return Poll::Ready(Err(CopyError::Write(StreamError::Closed)));
    }
    progress.is_reading.set(true);
    Poll::Pending
}

/// Splices until the body ends, there is no pipe, or a stream of unknown length slows down.
async fn splice(source: &mut Source<'_>, writer: &mut Writer<'_>, progress: &Progress) -> Result<(), CopyError> {
    writer.flush().await.map_err(|error| CopyError::Write(error.into()))?;
    while let Some(left) = source.spliceable() {
        progress.is_reading.set(true);
        let filled = poll_fn(|cx| source.poll_splice(cx)).await;
        progress.is_reading.set(filled.is_err());
        let Some((mut pipe, length)) = filled.map_err(CopyError::Read)? else { break };
        progress.add(length);
        poll_fn(|cx| writer.poll_splice(cx, &mut pipe)).await.map_err(|error| CopyError::Write(error.into()))?;
        if left == u64::MAX && length < TRICKLE_BYTES_MAX {
            break;
        }
    }
    Ok(())
}

/// Like [`copy`], but compresses the body on its way.
pub async fn copy_compressed(
    source: &mut Source<'_>,
    sink: &mut Sink<'_>,
    compressor: &mut Compressor,
    progress: &Progress,
) -> Result<(), CopyError> {
    let mut output = Buffer::default();
    let mut bytes_since_yield = 0;
    while !source.is_done() {
        poll_fn(|cx| poll_source(cx, source, sink, progress)).await?;

        // Compressing never waits, so a large body would otherwise keep the thread from all other requests.
        for part in source.take().chunks(COMPRESSED_BYTES_PER_YIELD) {
            compressor.compress(part, Flush::No, output.bytes_mut());
            send(sink, &mut output, progress).await?;
            bytes_since_yield += part.len();
            if bytes_since_yield >= COMPRESSED_BYTES_PER_YIELD {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }

        // If the source has nothing more right now, flush the compressor, so that a streamed response is not held back.
        match poll_fn(|cx| Poll::Ready(source.poll_ready(cx))).await {
            Poll::Ready(ready) => ready.map_err(CopyError::Read)?,
            Poll::Pending => {
                compressor.compress(&[], Flush::Sync, output.bytes_mut());
                send(sink, &mut output, progress).await?;
            }
        }
    }

    // End the compressed stream. The source is done, so `copy` only sends the trailers and flushes.
    compressor.compress(&[], Flush::Finish, output.bytes_mut());
    send(sink, &mut output, progress).await?;
    copy(source, sink, progress).await
}

async fn send(sink: &mut Sink<'_>, output: &mut Buffer, progress: &Progress) -> Result<(), CopyError> {
    progress.add(output.bytes().len());
    if let Some(data) = sink.try_send(Data::Borrowed(output.bytes()), false).map_err(CopyError::Write)? {
        sink.send(data).await.map_err(CopyError::Write)?;
    }
    output.release();
    Ok(())
}

/// Copies in both directions until both have ended, or one fails.
pub async fn tunnel(
    client: (Reader<'_>, Writer<'_>),
    instance: (Reader<'_>, Writer<'_>),
    [uploaded, downloaded]: [&Progress; 2],
) -> Result<(), CopyError> {
    tokio::try_join!(relay(client.0, instance.1, uploaded), relay(instance.0, client.1, downloaded)).map(drop)
}

/// Copies one direction of a tunnel, and passes its end on as a half-close.
async fn relay(from: Reader<'_>, to: Writer<'_>, progress: &Progress) -> Result<(), CopyError> {
    let mut sink = Sink::http1(to, Framing::UntilClose);
    let copied = copy(&mut Source::http1(from, Framing::UntilClose), &mut sink, progress).await;
    if let Err(CopyError::Read(_)) = copied {
        // What arrived before the error is still delivered.
        let _ = sink.flush().await;
    }
    copied?;
    if let Sink::Http1 { writer, .. } = &mut sink {
        writer.shutdown().await.map_err(|error| CopyError::Write(error.into()))?;
    }
    Ok(())
}
