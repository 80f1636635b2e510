//! Every region changes its services and what it exports, while streams break and lose what is in flight.
//!
//! No region ever gets a service that was not exported to it, and in the end each has exactly the others' exports.

use super::{Protocol, World};
use catalog::Catalog;
use cluster_state::federation::ExportUpdate;
use cluster_state::{
    BootstrapRecord, CatalogImage, CertificateAuthority, Command, ConfigChange, Envelope, ExternalChange,
    FEATURE_LEVEL, RegionLink,
};
use exports::{Exporter, Importer};
use model::federation::import::imports_of;
use model::{ConfigEntry, ExternalService, Index, LinkId, Timestamp};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};

/// The first is exported to all, the second to one region at a time, and the third never.
const SERVICES: [&str; 3] = ["web", "db", "private"];

pub(super) struct Exports {
    rng: ChaCha8Rng,
    catalogs: Vec<Catalog>,
    /// For each region, the one that it exports `db` to.
    consumers: Vec<usize>,
    /// Exporters and importers of `db`, at any time.
    ever_exported: BTreeSet<(usize, usize)>,
    /// By exporter and importer.
    streams: BTreeMap<(usize, usize), Stream>,
    leak: Option<String>,
}

struct Stream {
    exporter: Exporter,
    importer: Importer,
    /// The exporter's index when it last had nothing to send.
    idle_at: Option<Index>,
    in_flight: Option<ExportUpdate>,
}

impl Exports {
    pub(super) fn new(world: &World, seed: u64) -> Self {
        let mut exports = Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            catalogs: (0..world.len()).map(|own| catalog(world, own)).collect(),
            consumers: vec![0; world.len()],
            ever_exported: BTreeSet::new(),
            streams: BTreeMap::new(),
            leak: None,
        };
        (0..world.len()).for_each(|region| exports.export_anew(world, region));
        exports
    }

    fn export_anew(&mut self, world: &World, region: usize) {
        let consumer = self.rng.random_range(0..world.len());
        self.consumers[region] = consumer;
        self.ever_exported.insert((region, consumer));
        let to = |service: &str, peer: &str| format!(r#"{{"Name":"{service}","Consumers":[{{"Peer":"{peer}"}}]}}"#);
        let services = [to("web", "*"), to("db", world.name(consumer))].join(",");
        let entry = ConfigEntry {
            kind: "exported-services".to_owned(),
            name: "default".to_owned(),
            body: format!(r#"{{"Kind":"exported-services","Name":"default","Services":[{services}]}}"#),
            created_at_index: Index(0),
            modified_at_index: Index(0),
        };
        let change =
            ConfigChange { since: self.catalogs[region].mesh().config_index(), set: vec![entry], ..Default::default() };
        apply(&mut self.catalogs[region], Command::ChangeConfig(change));
    }

    fn change_instance(&mut self, region: usize) {
        let service = SERVICES[self.rng.random_range(0..SERVICES.len())];
        let host = self.rng.random_range(1..3);
        let address = [192, 0, 2, host].into();
        let known = self.catalogs[region].services().instances_of(service).find(|one| one.address == address);
        let change = match known.map(|instance| instance.alloc_id) {
            Some(id) => ExternalChange::Deregister { id },
            None => ExternalChange::Register(ExternalService {
                service: service.to_owned(),
                address,
                ..fixtures::external_service()
            }),
        };
        apply(&mut self.catalogs[region], Command::ChangeExternal(change));
    }

    /// Delivers what was sent in the last step, and sends what is new.
    fn carry(&mut self, world: &World, (from, to): (usize, usize)) {
        let stream = self.streams.entry((from, to)).or_insert_with(|| Stream {
            exporter: Exporter::new(world.name(to)),
            importer: Importer::new(&link(world, from), world.name(to)),
            idle_at: None,
            in_flight: None,
        });
        if let Some(update) = stream.in_flight.take() {
            let may_have = |name: &str| name == "web" || name == "db" && self.ever_exported.contains(&(from, to));
            if let Some(export) = update.set.iter().find(|export| !may_have(&export.service)) {
                self.leak = Some(format!("{} got {} of {}", world.name(to), export.service, world.name(from)));
            }
            stream.importer.receive(update).expect("an exporter keeps within the limits");
            while let Some(change) = stream.importer.next_change(&self.catalogs[to]) {
                apply(&mut self.catalogs[to], Command::ChangeImports(Box::new(change)));
            }
        }
        let source = &self.catalogs[from];
        if stream.idle_at != Some(source.index()) {
            stream.in_flight = stream.exporter.next_update(source);
            stream.idle_at = stream.in_flight.is_none().then(|| source.index());
        }
    }
}

impl Protocol for Exports {
    fn step(&mut self, world: &World) {
        let region = self.rng.random_range(0..world.len());
        match self.rng.random_range(0..10) {
            _ if world.is_healed() || !world.is_up(region) => {}
            0 => self.export_anew(world, region),
            1..=4 => self.change_instance(region),
            _ => {}
        }
        for (from, to) in pairs(world) {
            if world.is_up(from) && world.is_up(to) && world.is_linked(to, from) && world.can_call(to, from) {
                self.carry(world, (from, to));
            } else if self.streams.remove(&(from, to)).is_some()
                && let Some(change) = Importer::mark_unreachable(&self.catalogs[to], link(world, from).id)
            {
                apply(&mut self.catalogs[to], Command::ChangeImports(Box::new(change)));
            }
        }
    }

    fn on_restart(&mut self, region: usize) {
        self.streams.retain(|(from, to), _| *from != region && *to != region);
    }

    fn check(&self, world: &World) -> Result<(), String> {
        self.leak.clone().map_or(Ok(()), Err)?;
        for (from, to) in pairs(world) {
            let exported = ["db", "web"].into_iter().filter(|name| *name == "web" || self.consumers[from] == to);
            let counted = exported.map(|name| (name, self.catalogs[from].services().instances_of(name).count()));
            let expected: Vec<(&str, usize)> = counted.filter(|(_, count)| *count > 0).collect();
            let state = self.catalogs[to].regions().imports();
            let found = imports_of(&state.imports, world.name(from));
            let found: Vec<(&str, usize)> =
                found.map(|one| (&*one.service, one.groups.iter().map(|group| group.count as usize).sum())).collect();
            if found != expected || state.regions.get(world.name(from)).is_none_or(|record| !record.is_reachable) {
                return Err(format!("{} has {found:?} of {}, not {expected:?}", world.name(to), world.name(from)));
            }
        }
        Ok(())
    }
}

fn pairs(world: &World) -> impl Iterator<Item = (usize, usize)> + use<> {
    let count = world.len();
    (0..count).flat_map(move |from| (0..count).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

/// It has all links from the start. The world says when they can be used.
fn catalog(world: &World, own: usize) -> Catalog {
    let range = |text: &str| text.parse().expect("a constant range");
    let authority = CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() };
    let bootstrap = BootstrapRecord { authority, alloc_range: range("10.64.0.0/11"), vip_range: range("10.43.0.0/16") };
    let links = (0..world.len()).filter(|other| *other != own).map(|other| link(world, other)).collect();
    let feature_level = FEATURE_LEVEL;
    let bootstrap = Some(bootstrap);
    Catalog::from_image(CatalogImage { feature_level, bootstrap, links, ..CatalogImage::default() })
}

fn link(world: &World, to: usize) -> RegionLink {
    RegionLink {
        id: LinkId::from_random(to as u128),
        region: world.name(to).to_owned(),
        authorities_der: Vec::new(),
        servers: Vec::new(),
        certificate_pem: String::new(),
        sealed_key: Vec::new(),
        introduction: None,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

fn apply(catalog: &mut Catalog, command: Command) {
    let envelope = Envelope { proposed_at: Timestamp(1), feature_level: command.feature_level(), command };
    catalog.apply(Index(catalog.index().0 + 1), &envelope).expect("the command is valid");
}
