//! The replicated state machine: numbers in the order in which they were applied and, unless only consensus
//! is tested, the real catalog with its feed of changes.

use std::collections::BTreeMap;

use catalog::{Catalog, Feed};
use cluster_state::{
    BootstrapRecord, CatalogImage, CertificateAuthority, Command, Envelope, FEATURE_LEVEL, KvChange, NodePool,
    PoolChange, Refusal,
};
use consensus::{CommittedEntry, Payload};
use model::{Epoch, Index, Node, NodeId, NodeResources, NodeStatus, Timestamp};

use crate::Violation;

/// Number of keys that clients read and write.
pub const KEYS: u64 = 4;
const CHANGES_MAX: usize = 60;

/// The state of one server. Servers that agree have equal machines.
#[derive(Clone, Debug, Default)]
pub struct SimStateMachine {
    pub index: u64,
    pub commands: Vec<u64>,
    pub catalog: Option<Box<Replica>>,
    /// The highest feature level that the server's release knows.
    pub knows: u32,
}

/// Feature levels that a proposer must respect.
#[derive(Clone, Copy, Debug)]
pub struct Levels {
    /// The cluster's level, according to the proposer's state.
    pub cluster: u32,
    /// The highest level that every server knows.
    pub common: u32,
}

/// The feature level of the previous release.
pub const LEVEL_BEFORE: u32 = FEATURE_LEVEL - 1;

/// Why a server cannot start from its disk, or install a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the snapshot is truncated")]
    Truncated,
    #[error(transparent)]
    Decode(#[from] wire::snapshot::DecodeError),
    #[error("the snapshot has feature level {snapshot}, but the server supports only {supported}")]
    FeatureLevel { supported: u32, snapshot: u32 },
    #[error(transparent)]
    Consensus(#[from] consensus::CoreError),
}

/// The catalog as a server holds it.
#[derive(Clone, Debug)]
pub struct Replica {
    pub state: Catalog,
    pub feed: Feed,
    /// The newest agent of each node. Tracked separately from the catalog, to check that it refuses older ones.
    newest: BTreeMap<NodeId, Epoch>,
}

/// Deliberate bugs in the application of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct InjectedBug {
    pub drops_events: bool,
    pub takes_stale_epochs: bool,
}

impl SimStateMachine {
    /// The initial state of a group.
    pub fn genesis(with_catalog: bool, feature_level: u32) -> SimStateMachine {
        let ranges = |text: &str| text.parse().expect("a constant range");
        let authority = CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() };
        let bootstrap =
            BootstrapRecord { authority, alloc_range: ranges("10.64.0.0/11"), vip_range: ranges("10.43.0.0/16") };
        let bootstrap = Some(bootstrap);
        let image = CatalogImage { index: Index(1), feature_level, bootstrap, ..CatalogImage::default() };
        let catalog = with_catalog.then(|| Box::new(Replica::new(image)));
        SimStateMachine { index: 1, commands: Vec::new(), catalog, knows: feature_level }
    }

    /// Encodes a snapshot in the real formats.
    pub fn encode(&self) -> Vec<u8> {
        let numbers = [self.index, self.commands.len() as u64].into_iter().chain(self.commands.iter().copied());
        let mut data: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        if let Some(replica) = &self.catalog {
            data.extend(wire::snapshot::encode(&replica.state.image()));
        }
        data
    }

    /// Decodes a snapshot as a server does that only knows feature levels up to `knows`.
    pub fn decode(data: &[u8], knows: u32) -> Result<SimStateMachine, StartError> {
        let numbers: Vec<u64> = data.as_chunks::<8>().0.iter().map(|chunk| u64::from_le_bytes(*chunk)).collect();
        let [index, count, rest @ ..] = numbers.as_slice() else {
            return Ok(SimStateMachine { knows, ..SimStateMachine::default() });
        };
        let commands = rest.get(..*count as usize).ok_or(StartError::Truncated)?.to_vec();
        let catalog = match &data[16 + 8 * commands.len()..] {
            [] => None,
            image => {
                let image = wire::snapshot::decode(image)?;
                if image.feature_level > knows {
                    return Err(StartError::FeatureLevel { supported: knows, snapshot: image.feature_level });
                }
                Some(Box::new(Replica::new(image)))
            }
        };
        Ok(SimStateMachine { index: *index, commands, catalog, knows })
    }

    pub fn apply(&mut self, entry: &CommittedEntry, bug: InjectedBug) -> Result<(), Violation> {
        self.index = entry.index;
        let Payload::Command(data) = &entry.payload else { return Ok(()) };
        self.commands.extend(command(data));
        match &mut self.catalog {
            Some(replica) => replica.apply(entry.index, &data[8..], self.knows, bug),
            None => Ok(()),
        }
    }

    /// The cluster's feature level.
    pub fn cluster_level(&self) -> u32 {
        self.catalog.as_ref().map_or(FEATURE_LEVEL, |replica| replica.state.feature_level())
    }

    /// What a client reads from a key; 0 if nobody has written it.
    pub fn read(&self, key: u64) -> Option<u64> {
        let replica = self.catalog.as_ref()?;
        let entry = replica.state.store().kv(&key.to_string());
        Some(entry.and_then(|entry| command(&entry.value)).unwrap_or_default())
    }
}

impl PartialEq for SimStateMachine {
    fn eq(&self, other: &SimStateMachine) -> bool {
        let image = |machine: &SimStateMachine| machine.catalog.as_ref().map(|replica| replica.state.image());
        self.index == other.index && self.commands == other.commands && image(self) == image(other)
    }
}

impl Replica {
    fn new(image: CatalogImage) -> Replica {
        let newest = image.nodes.iter().map(|node| (node.id, node.epoch)).collect();
        let mut feed = Feed::new(CHANGES_MAX);
        feed.reset(image.index.0);
        Replica { state: Catalog::from_image(image), feed, newest }
    }

    fn apply(&mut self, index: u64, data: &[u8], knows: u32, bug: InjectedBug) -> Result<(), Violation> {
        let mut envelope = wire::command::decode(data)
            .map_err(|error| Violation { invariant: "what was encoded is decoded", what: error.to_string() })?;
        if envelope.feature_level > knows {
            let what = format!("at {index}, of level {}, by one that knows {knows}", envelope.feature_level);
            return Err(Violation { invariant: "no server has to apply what it does not know", what });
        }
        let stale = self.stale_node(&envelope.command);
        if bug.takes_stale_epochs
            && let Command::SetNodeStatus { node_id, epoch, .. }
            | Command::SetNodeStatusWithReason { node_id, epoch, .. } = &mut envelope.command
        {
            *epoch = self.newest.get(node_id).copied().unwrap_or(*epoch);
        }
        let before = self.state.clone();
        let outcome = self.state.apply(Index(index), &envelope);
        if !bug.drops_events {
            self.feed.record(&before, &self.state, data.len());
        }
        match (&envelope.command, outcome) {
            (_, Err(Refusal::OldIndex { applied })) => {
                let what = format!("the command at {index} came again after {applied}");
                Err(Violation { invariant: "each command is applied once", what })
            }
            (_, Ok(_)) if stale.is_some() => {
                let what = format!("at {index}, of node {stale:?}");
                Err(Violation { invariant: "what an older agent says is refused", what })
            }
            (Command::RegisterNode(node), Ok(_)) => {
                self.newest.insert(node.id, node.epoch);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// The node for which the command speaks in the name of an outdated agent, if it does.
    fn stale_node(&self, command: &Command) -> Option<NodeId> {
        match command {
            Command::SetNodeStatus { node_id, epoch, .. } | Command::SetNodeStatusWithReason { node_id, epoch, .. } => {
                (self.newest.get(node_id) != Some(epoch)).then_some(*node_id)
            }
            _ => None,
        }
    }
}

/// The number in a client's command.
pub fn command(data: &[u8]) -> Option<u64> {
    data.first_chunk::<8>().copied().map(u64::from_le_bytes)
}

/// Encodes the command with this number. `now` is the proposer's clock, which may show any time.
pub fn encode_command(number: u64, levels: Option<Levels>, now: u64) -> Vec<u8> {
    match levels {
        Some(levels) => encode_as(number, catalog_command(number, levels), now),
        None => number.to_le_bytes().to_vec(),
    }
}

/// Encodes a command of the catalog under this number.
pub fn encode_as(number: u64, command: Command, now: u64) -> Vec<u8> {
    let envelope = Envelope { proposed_at: Timestamp::from_secs(now), feature_level: command.feature_level(), command };
    [number.to_le_bytes().to_vec(), wire::command::encode(&envelope)].concat()
}

/// The key that the command with this number writes, if it writes one.
pub fn key_of(number: u64) -> Option<u64> {
    (number % 8 < 6).then_some(number % KEYS)
}

fn catalog_command(number: u64, levels: Levels) -> Command {
    match (key_of(number), number % 16) {
        (Some(key), _) => {
            let key = key.to_string();
            let value = number.to_le_bytes().to_vec();
            Command::ChangeKv(KvChange::Set { key, value, flags: 0, cas: None })
        }
        (None, 7) if levels.cluster < levels.common => Command::SetFeatureLevel { level: levels.common },
        // A command that only the newest level has.
        (None, 7) if levels.cluster > LEVEL_BEFORE => {
            let pool = NodePool::named(&format!("p{number}"));
            Command::ChangePool(PoolChange::Set(pool)).with_cas(Some(Index(0)))
        }
        (None, 6) => Command::RegisterNode(Box::new(node(number as usize / 16 % 3, Epoch(number)))),
        // A command in the name of an agent from before the first registration.
        (None, _) => Command::SetNodeStatus {
            node_id: node_id(number as usize / 8 % 3),
            epoch: Epoch(0),
            status: NodeStatus::Down,
            evals: Vec::new(),
        },
    }
}

fn node_id(at: usize) -> NodeId {
    NodeId::from_random(at as u128 + 1)
}

/// What an agent says of its node.
fn node(at: usize, epoch: Epoch) -> Node {
    Node {
        id: node_id(at),
        name: format!("n{at}"),
        address: std::net::Ipv4Addr::from(0x0a00_0001 + at as u32).into(),
        resources: NodeResources { cpu_mhz: 1000, memory_mb: 1000, disk_mb: 1000 },
        epoch,
        version: String::new(),
        ..fixtures::node()
    }
}
