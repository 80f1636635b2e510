use super::filter::{Filter, parse_topic, select};
use super::*;
use catalog::Batch;
use cluster_state::{CatalogImage, DeploymentGroup, EvalTrigger};
use model::namespace::DEFAULT;
use model::{AllocDeployment, DeploymentId, Eligibility, NodeStatus, TaskGroup, Timestamp, UpdatePolicy};
use server::state::fixtures::{alloc, node};

fn filter(topics: &[&str], namespace: &str) -> Filter {
    let topics = topics.iter().map(|text| parse_topic(text).unwrap()).collect();
    let mut filter = Filter::default();
    (filter.topics, filter.namespace) = (topics, namespace.to_owned());
    filter
}

#[test]
fn volume_events_cover_register_claim_and_deregister() {
    let volume = Arc::new(CsiVolume { id: "db@dev".to_owned(), ..CsiVolume::default() });
    let attached = [(model::NodeId::from_random(1), cluster_state::Attachment::default())].into();
    let used = Arc::new(CsiVolume { attached, ..CsiVolume::clone(&volume) });
    let emitted = |before: Option<&Arc<CsiVolume>>, after: Option<&Arc<CsiVolume>>| {
        let row = Row { before: before.cloned(), after: after.cloned() };
        let [event] = events_of(&Change::Volume(row), &AllocViews::new(&Catalog::default(), false))
            .try_into()
            .expect("one event");
        assert_eq!((event.namespace.as_str(), event.key.as_str()), ("dev", "db"));
        event.kind
    };
    assert_eq!(emitted(None, Some(&volume)), "CSIVolumeRegistered");
    assert_eq!(emitted(Some(&volume), Some(&used)), "CSIVolumeClaim");
    assert_eq!(emitted(Some(&used), None), "CSIVolumeDeregistered");
}

fn changed<T: Clone>(before: &T, change: impl FnOnce(&mut T)) -> Row<Arc<T>> {
    let mut after = before.clone();
    change(&mut after);
    Row { before: Some(Arc::new(before.clone())), after: Some(Arc::new(after)) }
}

#[test]
fn cluster_event_payload_is_keyed_by_topic() {
    let pool = Arc::new(cluster_state::NodePool::named("gpu"));
    let emitted = |before: Option<&Arc<cluster_state::NodePool>>, after: Option<&Arc<cluster_state::NodePool>>| {
        let row = Row { before: before.cloned(), after: after.cloned() };
        let [event] =
            events_of(&Change::Pool(row), &AllocViews::new(&Catalog::default(), false)).try_into().expect("one event");
        assert_eq!((event.key.as_str(), &event.payload["NodePool"]["Name"]), ("gpu", &json!("gpu")));
        event.kind
    };
    assert_eq!(emitted(None, Some(&pool)), "NodePoolUpserted");
    assert_eq!(emitted(Some(&pool), None), "NodePoolDeleted");
}

#[test]
fn draining_instance_is_reported_as_deregistered() {
    let external = model::ExternalService { service: "web".to_owned(), ..fixtures::external_service() };
    let running = external.instance(model::Health::Passing, model::Index(1));
    let draining = Instance { draining: true, ..running.clone() };
    let emitted = |before: Option<&Instance>, after: Option<&Instance>| {
        let [before, after] = [before, after].map(|side| side.map(|one| Arc::new(vec![one.clone()])));
        service_events(&Row { before, after }).iter().map(|event| event.kind).collect::<Vec<_>>()
    };
    assert_eq!(emitted(None, Some(&running)), ["ServiceRegistration"]);
    assert_eq!(emitted(Some(&running), Some(&draining)), ["ServiceDeregistration"]);
    assert!(emitted(Some(&draining), None).is_empty());
}

#[test]
fn deployment_id_selects_its_allocations_and_evaluations() {
    let job = Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") });
    let deployment = Deployment::begin(DeploymentId::from_random(1), &job, BTreeMap::new(), Timestamp(0));
    let id = deployment.id;
    let part = AllocDeployment { id, healthy: None, changed_at: Timestamp(0), canary: false };
    let alloc = Allocation { deployment: Some(part), ..alloc(1, &job, &node(1)) };
    let eval = server::state::evals::for_job(&job, EvalTrigger::JobRegister);
    let changes = vec![
        Change::Allocation(Row { before: None, after: Some(Arc::new(alloc)) }),
        Change::Evaluation(Row { before: None, after: Some(Arc::new(eval)) }),
    ];
    let deployments = vec![Arc::new(deployment)];
    let latest = Catalog::from_image(CatalogImage { deployments, ..CatalogImage::default() });
    let [allocation, evaluation] = ["Allocation", "Evaluation"].map(|topic| format!("{topic}:{id}"));
    let events = select(&Batch { index: 7, changes }, &filter(&[&allocation, &evaluation], DEFAULT), &latest);
    let emitted: Vec<&Value> = events.iter().map(|event| &event.payload[event.topic]["DeploymentID"]).collect();
    let id = json!(id.to_string());
    assert_eq!(emitted, [&id, &id]);
}

#[test]
fn job_event_includes_the_status() {
    let job = Arc::new(Job { stopped: true, ..Job::named("web") });
    let change = Change::Job(Row { before: None, after: Some(job) });
    let [event] = events_of(&change, &AllocViews::new(&Catalog::default(), false)).try_into().expect("one event");
    assert_eq!((event.kind, &event.payload["Job"]["Status"]), ("JobDeregistered", &json!("dead")));
}

#[test]
fn node_event_types_match_nomad() {
    let node = server::state::fixtures::node(1);
    let kind = |change: fn(&mut Node)| node_kind(&changed(&node, change));
    assert_eq!(kind(|node| node.eligibility = Eligibility::Ineligible), "NodeDrain");
    assert_eq!(kind(|node| node.status = NodeStatus::Down), "NodeStreamEvent");
    assert_eq!(kind(|node| node.epoch.0 += 1), "NodeRegistration");
}

#[test]
fn node_changes_emit_plugin_events() {
    let mut node = server::state::fixtures::node(1);
    let healthy = |healthy| model::CsiPlugin {
        node: Some(model::CsiNode { healthy, ..Default::default() }),
        ..model::CsiPlugin::default()
    };
    node.inventory.plugins.insert("disks".to_owned(), healthy(false));
    let emitted = |change: fn(&mut Node, model::CsiPlugin)| {
        let row = changed(&node, |node| change(node, healthy(true)));
        let nodes = row.after.iter().cloned().collect();
        let latest = Catalog::from_image(CatalogImage { nodes, ..Default::default() });
        let plugins = filter(&["CSIPlugin:disks"], DEFAULT);
        let changes = vec![Change::Node(row)];
        select(&Batch { index: 7, changes }, &plugins, &latest)
    };
    let events = emitted(|node, plugin| drop(node.inventory.plugins.insert("disks".to_owned(), plugin)));
    let plugin = &events[0].payload["Plugin"];
    assert_eq!((&plugin["ID"], &plugin["NodesHealthy"]), (&json!("disks"), &json!(1)));
    let removed = emitted(|node, _| node.status = NodeStatus::Down);
    assert_eq!(removed[0].payload["Plugin"]["NodesExpected"], 0);
    assert_eq!(emitted(|node, _| node.eligibility = Eligibility::Ineligible), []);
}

#[test]
fn deployment_events_distinguish_promotion_health_and_status() {
    let group = DeploymentGroup::new(&UpdatePolicy::default(), 2, 1, Timestamp(0));
    let groups = [("main".to_owned(), group)].into();
    let deployment = Deployment::begin(DeploymentId::from_random(1), &Job::named("web"), groups, Timestamp(0));
    let kind = |change: fn(&mut Deployment)| deployment_kind(&changed(&deployment, change));
    assert_eq!(kind(|deployment| deployment.status = DeploymentStatus::Paused), "DeploymentStatusUpdate");
    assert_eq!(kind(|one| one.groups.values_mut().for_each(|group| group.promoted = true)), "DeploymentPromotion");
    assert_eq!(kind(|one| one.groups.values_mut().for_each(|group| group.healthy = 1)), "DeploymentAllocHealth");
}

#[test]
fn a_deployment_that_is_removed_with_its_purged_job_is_cancelled() {
    let deployment = Deployment::begin(DeploymentId::from_random(1), &Job::named("web"), BTreeMap::new(), Timestamp(0));
    let removed = Change::Deployment(Row { before: Some(Arc::new(deployment)), after: None });
    let [event] = events_of(&removed, &AllocViews::new(&Catalog::default(), false)).try_into().expect("one event");
    assert_eq!(event.payload["Deployment"]["Status"], "cancelled");
}

#[test]
fn operator_topics_are_selected_by_name() {
    let region = Arc::new(cluster_state::RegionLink {
        id: model::LinkId::from_random(1),
        region: "us".to_owned(),
        authorities_der: Vec::new(),
        servers: vec![([10, 0, 0, 1], 4647).into()],
        certificate_pem: "secret".to_owned(),
        sealed_key: vec![1],
        introduction: None,
        created_at_index: model::Index(3),
        modified_at_index: model::Index(3),
    });
    let rpc_address = ([10, 0, 0, 2], 4647).into();
    let server = cluster_state::ServerRecord { id: model::ServerId(7), name: "s1".to_owned(), rpc_address };
    let intention = Arc::new(cluster_state::Intention {
        details: None,
        source: "web".to_owned(),
        destination: "db@blue".to_owned(),
        allow: false,
        description: String::new(),
        created_at_index: model::Index(3),
        modified_at_index: model::Index(3),
    });
    let changes = vec![
        Change::Region(Row { before: None, after: Some(region) }),
        Change::Server(Row { before: Some(server), after: None }),
        Change::Intention(Row { before: None, after: Some(intention) }),
    ];
    let batch = Batch { index: 3, changes };
    let emitted = |topic: &str| {
        let events = select(&batch, &filter(&[topic], DEFAULT), &Catalog::default());
        events.into_iter().map(|event| (event.kind, event.payload)).collect::<Vec<_>>()
    };
    let record = json!({ "Name": "us", "Servers": ["10.0.0.1:4647"], "CreateIndex": 3, "ModifyIndex": 3 });
    assert_eq!(emitted("Region:us"), [("RegionUpserted", json!({ "Region": record }))]);
    let record = json!({ "ID": "7", "Name": "s1", "Address": "10.0.0.2:4647" });
    assert_eq!(emitted("Server:s1"), [("ServerRemoved", json!({ "Server": record }))]);
    let intentions = emitted("Intention:db@blue");
    assert_eq!(
        (intentions[0].0, &intentions[0].1["Intention"]["DestinationNS"]),
        ("IntentionUpserted", &json!("blue"))
    );
    assert_eq!(emitted("*"), [], "Nomad's clients do not expect these");
}

#[test]
fn topics_select_by_kind_key_and_filter_keys() {
    let event = Event {
        topic: "Allocation",
        namespace: "dev".to_owned(),
        kind: "PlanResult",
        key: "a1".to_owned(),
        filter_keys: vec!["web".to_owned()],
        payload: Value::Null,
    };
    let matches = |topics: &[&str]| filter(topics, "dev").matches(&event);
    for topics in [&[][..], &["*"], &["Allocation"], &["Allocation:*"], &["Allocation:a1"], &["Allocation:web"]] {
        assert!(matches(topics), "{topics:?}");
    }
    assert!(matches(&["Job", "Allocation:web"]));
    for topics in [&["Job"][..], &["Allocation:a2"], &["Job:web", "Node"]] {
        assert!(!matches(topics), "{topics:?}");
    }
    let error = parse_topic("Operator:*").unwrap_err();
    assert_eq!(error.text(), "topic `Operator` has no events: it is a feature of Nomad Enterprise");
    assert!(parse_topic("Jobs").is_err());
    assert!(!filter(&[], DEFAULT).matches(&event), "the event is in another namespace");
}
