//! Two catalogs with an exporter and an importer between them.

use crate::exporter::export_of;
use crate::limits::{self, SERVICE_GROUPS_MAX, SERVICES_MAX};
use crate::{Exporter, Importer, Pace, Violation};
use catalog::{Catalog, Routing};
use cluster_state::federation::{ExportUpdate, RegionProfile};
use cluster_state::{
    BootstrapRecord, CatalogImage, CertificateAuthority, Command, ConfigChange, Envelope, ExternalChange,
    FEATURE_LEVEL, LinkChange, RegionLink,
};
use model::federation::{RegionGateway, ServiceExport};
use model::{ConfigEntry, ExternalService, Health, Index, LinkId, NodeId, Timestamp};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

struct Region {
    catalog: Catalog,
    routing: Routing,
}

impl Region {
    /// Linked with `eu` and `us`.
    fn new(vip_range: &str) -> Self {
        let bootstrap = Some(BootstrapRecord {
            authority: CertificateAuthority { certificate_der: Vec::new(), sealed_key: Vec::new() },
            alloc_range: "10.64.0.0/11".parse().unwrap(),
            vip_range: vip_range.parse().unwrap(),
        });
        let links = vec![link("eu"), link("us")];
        let image = CatalogImage { feature_level: FEATURE_LEVEL, bootstrap, links, ..CatalogImage::default() };
        Self { catalog: Catalog::from_image(image), routing: Routing::default() }
    }

    fn apply(&mut self, command: Command) {
        let envelope = Envelope { proposed_at: Timestamp(1), feature_level: command.feature_level(), command };
        self.catalog.apply(Index(self.catalog.index().0 + 1), &envelope).unwrap();
        self.routing.update(&self.catalog);
    }

    fn register(&mut self, service: &str, host: u8, tag: &str) {
        self.apply(Command::ChangeExternal(ExternalChange::Register(external(service, host, tag))));
    }

    fn write_entry(&mut self, text: &str) {
        let entry = mesh_config::Entry::parse(text, None).unwrap();
        let kind = entry.kind().to_string();
        let name = entry.key().to_owned();
        let body = entry.stored().to_owned();
        let set = vec![ConfigEntry { kind, name, body, created_at_index: Index(0), modified_at_index: Index(0) }];
        let since = self.catalog.mesh().config_index();
        self.apply(Command::ChangeConfig(ConfigChange { since, set, ..ConfigChange::default() }));
    }

    fn export(&mut self, service: &str, to: &str) {
        let services = format!(r#"[{{ Name = "{service}", Consumers = [{{ Peer = "{to}" }}] }}]"#);
        self.write_entry(&format!("Kind = \"exported-services\"\nServices = {services}"));
    }

    fn store(&mut self, importer: &Importer) {
        while let Some(change) = importer.next_change(&self.catalog) {
            self.apply(Command::ChangeImports(Box::new(change)));
        }
        assert_eq!(*self.routing.state(), self.catalog.routing());
    }

    /// Takes one whole state from the region.
    fn import(&mut self, region: &str, datacenters: &[&str], set: Vec<ServiceExport>) -> Importer {
        let mut importer = Importer::new(&link(region), "home");
        let datacenters = datacenters.iter().map(|name| (*name).to_owned()).collect();
        let profile = Some(RegionProfile { datacenters, gateways: Vec::new() });
        importer.receive(ExportUpdate { profile, set, is_complete: true, ..ExportUpdate::default() }).unwrap();
        self.store(&importer);
        importer
    }

    fn imported(&self) -> Vec<String> {
        self.routing.state().federation.imports.keys().map(|(region, service)| format!("{region}/{service}")).collect()
    }

    fn import_vips(&self) -> Vec<IpAddr> {
        self.catalog.regions().imports().imports.values().flat_map(|import| import.vips.values().copied()).collect()
    }
}

fn link(region: &str) -> RegionLink {
    RegionLink {
        id: LinkId::from_random(region.as_bytes()[0].into()),
        region: region.to_owned(),
        authorities_der: vec![region.into()],
        servers: Vec::new(),
        certificate_pem: String::new(),
        sealed_key: Vec::new(),
        introduction: None,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

fn external(service: &str, host: u8, tag: &str) -> ExternalService {
    ExternalService {
        service: service.to_owned(),
        address: [192, 0, 2, host].into(),
        port: 8080,
        tags: vec![tag.to_owned()],
        datacenter: "east".to_owned(),
        ..fixtures::external_service()
    }
}

fn services(count: usize) -> Vec<ServiceExport> {
    let instance = external("web", 1, "v1").instance(Health::Passing, Index(1));
    (0..count).filter_map(|number| export_of(&format!("s{number}"), [&instance].into_iter())).collect()
}

/// Returns how many messages it took.
fn carry(from: &Region, exporter: &mut Exporter, importer: &mut Importer, to: &mut Region) -> usize {
    let updates: Vec<ExportUpdate> = std::iter::from_fn(|| exporter.next_update(&from.catalog)).collect();
    updates.iter().for_each(|update| importer.receive(update.clone()).unwrap());
    to.store(importer);
    updates.len()
}

#[test]
fn only_exports_cross_and_they_end_with_the_link() {
    let mut eu = Region::new("10.43.0.0/16");
    let mut home = Region::new("10.43.0.0/16");
    let mut exporter = Exporter::new("home");
    let mut importer = Importer::new(&link("eu"), "home");
    let mut step = |eu: &Region, home: &mut Region| carry(eu, &mut exporter, &mut importer, home);
    eu.register("web", 1, "v1");
    eu.export("web", "us");
    assert_eq!((step(&eu, &mut home), home.imported().len()), (1, 0));
    eu.export("web", "home");
    assert_eq!((step(&eu, &mut home), home.imported()), (1, vec!["eu/web".to_owned()]));
    eu.register("secret", 1, "v1");
    assert_eq!(step(&eu, &mut home), 0);

    let before = home.import_vips();
    eu.register("web", 2, "v1");
    eu.register("web", 3, "v2");
    assert_eq!(step(&eu, &mut home), 1);
    let web = home.routing.state().federation.import("eu", "web").unwrap();
    assert_eq!(web.groups.iter().map(|group| (group.port, group.count)).collect::<Vec<_>>(), [(80, 2), (80, 1)]);
    assert_eq!((&home.import_vips()[..2], BTreeSet::from_iter(home.import_vips()).len()), (&before[..], 4));
    assert_eq!(Catalog::from_image(home.catalog.image()).routing(), home.catalog.routing());

    eu.export("secret", "*");
    assert_eq!((step(&eu, &mut home), home.imported()), (1, vec!["eu/secret".to_owned()]));
    home.write_entry(r#"{"Kind": "service-resolver", "Name": "secret", "Redirect": {"Peer": "eu"}}"#);
    assert!(home.routing.state().services.contains_key("secret"), "it has an address, although nothing runs here");
    let outdated = Importer::mark_unreachable(&home.catalog, link("eu").id).unwrap();
    home.apply(Command::ChangeImports(Box::new(outdated)));
    assert_eq!((home.routing.state().federation.is_reachable("eu"), home.imported().len()), (false, 1));
    home.apply(Command::ChangeLink(LinkChange::Remove(link("eu").id)));
    assert_eq!((&home.routing.state().federation, home.routing.state().services.len()), (&Default::default(), 0));
}

#[test]
fn a_restore_keeps_the_current_imports() {
    let mut home = Region::new("10.43.0.0/16");
    home.import("us", &[], services(1));
    let image = Box::new(home.catalog.image());
    home.apply(Command::ChangeLink(LinkChange::Remove(link("us").id)));
    home.import("eu", &[], services(1));
    home.apply(Command::RestoreCatalog { image, evals: Vec::new() });
    assert_eq!(home.imported(), ["eu/s0"]);
}

#[test]
fn an_exporter_keeps_within_the_limits_and_says_what_it_leaves_out() {
    let instance = external("web", 1, "v1\nforged").instance(Health::Passing, Index(1));
    let million = export_of("web", std::iter::repeat_n(&instance, 1_000_000)).unwrap();
    assert_eq!((million.groups.len(), million.groups[0].count, million.groups[0].tags.len()), (1, 1_000_000, 0));
    let on_port = |port| model::Instance { port, vip_port: None, ..instance.clone() };
    let varied: Vec<_> = (1..1000).map(on_port).collect();
    assert_eq!(export_of("web", varied.iter()).unwrap().groups.len(), SERVICE_GROUPS_MAX);

    let mut eu = Region::new("10.43.0.0/16");
    let mut home = Region::new("10.43.0.0/16");
    (0..SERVICES_MAX + 5).for_each(|number| eu.register(&format!("s{number}"), 1, &"t".repeat(200)));
    eu.export("*", "*");
    let mut importer = Importer::new(&link("eu"), "home");
    assert!(carry(&eu, &mut Exporter::new("home"), &mut importer, &mut home) > 1);
    assert_eq!(home.imported().len(), SERVICES_MAX);
    assert!(importer.problem(&home.catalog).unwrap().starts_with("5 of its exports are left out"));
}

#[test]
fn an_importer_refuses_what_no_exporter_sends() {
    let mut home = Region::new("10.43.0.0/16");
    home.import("eu", &[], services(1));
    let one = |change: fn(&mut ServiceExport)| {
        let mut set = services(1);
        change(&mut set[0]);
        ExportUpdate { set, ..ExportUpdate::default() }
    };
    let gateways = vec![RegionGateway { node_id: NodeId::from_random(1), address: Some(([0, 0, 0, 0], 80).into()) }];
    let profile = Some(RegionProfile { gateways, ..RegionProfile::default() });
    let invalid = || Violation::InvalidService("s0".to_owned());
    for (update, expected) in [
        (ExportUpdate { set: services(SERVICES_MAX + 1), ..ExportUpdate::default() }, Violation::TooMany),
        (ExportUpdate { profile, ..ExportUpdate::default() }, Violation::InvalidProfile),
        (one(|export| export.service = "us/web".to_owned()), Violation::InvalidName),
        (one(|export| export.service = "web@default".to_owned()), Violation::InvalidName),
        (one(|export| export.groups = vec![export.groups[0].clone(); SERVICE_GROUPS_MAX + 1]), invalid()),
        (one(|export| export.groups[0].tags = vec!["x".repeat(limits::SERVICE_BYTES_MAX)]), invalid()),
        (one(|export| export.groups[0].tags = vec!["a\nb".to_owned()]), invalid()),
        (one(|export| export.groups[0].weight = u32::MAX), invalid()),
    ] {
        let mut importer = Importer::new(&link("eu"), "home");
        assert_eq!(importer.receive(ExportUpdate { is_complete: true, ..update }), Err(expected));
        assert_eq!(importer.next_change(&home.catalog), None, "what was imported stays");
    }
}

#[test]
fn imports_never_cost_a_local_service_its_address() {
    let mut home = Region::new("10.43.0.0/24");
    let importer = home.import("eu", &[], services(100));
    assert_eq!(home.import_vips().len(), 31, "half of a quarter");
    assert!(importer.problem(&home.catalog).unwrap().starts_with("no virtual address is left for"));
    assert_eq!(home.import("us", &[], services(2)).problem(&home.catalog), None);
    for number in 0..254 {
        home.register(&format!("local{number}"), 1, "v1");
        let local = home.routing.state().services.values().map(|service| service.vip);
        let all: Vec<IpAddr> = local.chain(home.import_vips()).collect();
        assert_eq!(BTreeSet::from_iter(&all).len(), all.len(), "no address is used twice");
    }
    assert_eq!((home.routing.state().services.len(), home.import_vips().len()), (254, 0));
}

#[test]
fn a_datacenter_stays_with_the_region_that_claimed_it_first() {
    let mut home = Region::new("10.43.0.0/16");
    home.import("us", &["east"], Vec::new());
    let importer = home.import("eu", &["East", "home", "us", "paris"], Vec::new());
    let owner = |home: &Region, name| home.routing.state().federation.target_named("web", name).map(|to| to.region);
    let owners = ["east", "home", "us", "paris"].map(|name| owner(&home, name).unwrap_or_default());
    assert_eq!(owners, ["us", "", "us", "eu"]);
    assert!(importer.problem(&home.catalog).unwrap().starts_with("its datacenter `East`, `home`, `us` is taken"));
    home.import("us", &[], Vec::new());
    assert_eq!(owner(&home, "east").as_deref(), Some("eu"));
}

#[test]
fn a_stream_that_never_rests_is_slowed_down() {
    let within_an_hour = |bytes| {
        let mut pace = Pace::default();
        let mut now = Duration::ZERO;
        let mut rounds = 0;
        assert_eq!(pace.charge(now, bytes), Duration::ZERO);
        while now < Duration::from_secs(3600) {
            (now, rounds) = (now + pace.charge(now, bytes), rounds + 1);
        }
        (rounds / 3600, pace.is_throttled(now - Duration::from_millis(1)))
    };
    assert_eq!([100, 64 << 10].map(within_an_hour), [(25, false), (1, true)]);
}
