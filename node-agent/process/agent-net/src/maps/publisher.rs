//! Keeps the kernel's maps in sync with the routing, writing only what has changed.

use agent_core::datapath::NetError;
use agent_core::util::clock::now;
use bpf_loader::{Datapath, KernelError};
use dataplane::{Changes, Compilation, Indices, MapDelta, MapImage, RouteProblem, Snapshot, compile, diff, update};
use std::collections::HashMap;
use std::sync::Arc;
use usertext::one_line;

type Reply = Box<dyn FnOnce(Result<(), NetError>)>;

#[derive(Default)]
pub struct Publisher {
    /// Starting point of the next compilation while there is no `compilation`: read from the kernel's maps
    /// at the start, and after a failed write.
    adopted: Indices,
    /// A write has failed, and the maps have not been read since.
    needs_read_back: bool,
    compilation: Option<Compilation>,
    /// Problems that have been logged. They stay known while the maps cannot be written.
    logged: Vec<RouteProblem>,
    /// What may have changed since the last compilation.
    pub changed: Changes,
    /// Everything may have changed.
    pub all_changed: bool,
    /// Replies to send once the kernel's maps have been written.
    replies: Vec<Reply>,
}

impl Publisher {
    /// Continues with what an earlier agent left in the maps.
    pub fn adopt(image: MapImage) -> Self {
        Self { adopted: Indices::adopt(image, now()), ..Self::default() }
    }

    /// The last compilation; `None` if the maps are an earlier agent's, or partly written.
    pub fn compilation(&self) -> Option<&Compilation> {
        self.compilation.as_ref()
    }

    /// The state that the next compilation starts from.
    pub fn indices(&self) -> &Indices {
        self.compilation.as_ref().map_or(&self.adopted, |compilation| &compilation.indices)
    }

    /// The maps' content.
    pub fn image(&self) -> &MapImage {
        self.indices().image()
    }

    pub fn problems(&self) -> &[RouteProblem] {
        self.compilation.as_ref().map(|compilation| compilation.problems.as_slice()).unwrap_or_default()
    }

    pub fn has_changes(&self) -> bool {
        self.all_changed || !self.changed.is_empty()
    }

    /// Marks services whose rings change with time, such as those in slow start, and checks whether slots were freed
    /// for rings that did not fit.
    pub fn mark_due(&mut self) {
        let Some(compilation) = &self.compilation else { return };
        let now = now();
        self.changed.services.extend(compilation.due(now).map(str::to_owned));
        if compilation.has_freed_slots(now) {
            self.changed.services.extend(compilation.waiting_for_slots().map(str::to_owned));
        }
    }

    /// Compiles the changes, or everything if that is necessary. Returns what has to be written.
    pub fn compile(&mut self, snapshot: &Snapshot) -> MapDelta {
        let changed = std::mem::take(&mut self.changed);
        let all_changed = std::mem::take(&mut self.all_changed);
        let compilation = self.compilation.as_mut().filter(|_| !all_changed);
        let delta = compilation.and_then(|compilation| update(snapshot, compilation, &changed));
        let delta = delta.unwrap_or_else(|| self.compile_all(snapshot));
        self.log_problems();
        delta
    }

    fn log_problems(&mut self) {
        if self.problems() == self.logged {
            return;
        }
        // A full table can give thousands of services a problem.
        let mut logged: HashMap<&str, Vec<&RouteProblem>> = HashMap::new();
        for problem in &self.logged {
            logged.entry(&problem.service).or_default().push(problem);
        }
        for problem in self.problems() {
            if !logged.get(problem.service.as_str()).is_some_and(|known| known.contains(&problem)) {
                tracing::warn!(%problem, "route skipped");
            }
        }
        self.logged = self.problems().to_vec();
    }

    fn compile_all(&mut self, snapshot: &Snapshot) -> MapDelta {
        let compilation = compile(snapshot, self.indices());
        let delta = diff(self.image(), compilation.image());
        tracing::debug!(generation = %snapshot.routing.generation, writes = delta.writes.len(), "compiled everything");
        self.compilation = Some(compilation);
        delta
    }

    /// Frees ids that no flow refers to any more, and returns what has to be written for that. If something is waiting
    /// for capacity, everything will be compiled.
    pub fn sweep(&mut self) -> Option<MapDelta> {
        let compilation = self.compilation.as_mut()?;
        self.all_changed |= compilation.waits_for_capacity();
        Some(compilation.sweep(now()))
    }

    /// Writes what [`Self::compile`] or [`Self::sweep`] returned.
    pub fn write(&mut self, datapath: &mut Datapath, delta: &MapDelta) -> Result<(), NetError> {
        if let Err(error) = datapath.publish(delta) {
            self.on_failure();
            return Err(error.into());
        }
        self.adopted = Indices::default();
        Ok(())
    }

    /// The maps may be incomplete now. Until they are read back, what they should contain comes closest.
    fn on_failure(&mut self) {
        if let Some(compilation) = self.compilation.take() {
            self.adopted = compilation.indices;
        }
        (self.needs_read_back, self.all_changed) = (true, true);
    }

    /// Reads the maps if the last write has failed. Nothing may be compiled before that: from anything else, backends
    /// would get new ids, and old frontends would stay.
    pub fn read_back(&mut self, read: impl FnOnce() -> Result<MapImage, KernelError>) -> Result<(), NetError> {
        if self.needs_read_back {
            self.adopted = Indices::adopt(read()?, now());
            self.needs_read_back = false;
        }
        Ok(())
    }

    /// Calls `reply` with the outcome of the next write, or soon if there is nothing to write.
    pub fn reply_after_write(&mut self, reply: impl FnOnce(Result<(), NetError>) + 'static) {
        self.replies.push(Box::new(reply));
    }

    /// Sends the waiting replies.
    pub fn send_replies(&mut self, outcome: Result<(), NetError>) {
        let failure = outcome.err().map(Arc::new);
        if let Some(error) = &failure {
            tracing::error!(error = one_line(error), "failed to write the BPF maps; will retry");
        }
        for reply in std::mem::take(&mut self.replies) {
            reply(failure.clone().map_or(Ok(()), |error| Err(NetError::MapWrite(error))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{NodeId, RoutingSnapshot};

    #[test]
    fn ids_are_kept_while_the_maps_can_be_neither_written_nor_read() {
        let image = MapImage { backends: [(5, abi::Backend::default())].into(), ..MapImage::default() };
        let mut publisher = Publisher::adopt(image.clone());
        let snapshot = Snapshot {
            shortcuts: Vec::new(),
            node_id: NodeId::from_random(1),
            now: now(),
            routing: RoutingSnapshot::default(),
            rules: None,
            uplink: None,
            overlay_address: None,
            endpoints: Default::default(),
            neighbours: Default::default(),
            routed: None,
        };
        publisher.compile(&snapshot);
        publisher.on_failure();
        assert!(publisher.read_back(|| Err(KernelError::NoInterface(1))).is_err());
        assert!(publisher.has_changes() && publisher.image().backends.contains_key(&5));
        publisher.read_back(|| Ok(image.clone())).expect("is read");
        assert_eq!(publisher.image(), &image);
        publisher.read_back(|| Err(KernelError::NoInterface(1))).expect("needs no reading");
    }
}
