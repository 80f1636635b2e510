//! Encoding and decoding are inverse, and no input makes a decoder panic.

mod federation;
mod legacy_jobs;
mod mesh;
mod nomad_json;
mod strategies;

use crate::session::{AgentMessage, ServerMessage};
use crate::{chunks, command, outcome, pb, snapshot};
use cluster_state::{Command, Envelope, FEATURE_LEVEL};
use model::Timestamp;
use proptest::prelude::*;
use prost::Message;
use strategies as any;

/// Splits a message and reassembles its chunks. The last one must complete it.
fn send_in_chunks(message: pb::ServerMessage) -> Option<ServerMessage> {
    let mut reassembler = chunks::Reassembler::default();
    let mut read = None;
    let mut rest = Some(message);
    while let Some(message) = rest {
        assert_eq!(read, None, "complete before its last chunk");
        let (chunk, more) = chunks::split(message);
        assert!(chunk.encoded_len() < 17 << 10);
        read = reassembler.push(chunk).expect("reads");
        rest = more;
    }
    read
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn commands_are_read_as_written(envelope in any::envelope()) {
        let bytes = command::encode(&envelope);
        prop_assert_eq!(command::decode(&bytes).expect("decodes"), envelope);
    }

    #[test]
    fn a_digest_depends_only_on_the_state(mut states in proptest::collection::vec(any::routing(), 1..5)) {
        let from_scratch = |state: &model::RoutingSnapshot| crate::digest::RoutingDigester::default().digest(state);
        // The catalog sorts these.
        for state in &mut states {
            for name in state.services.keys().cloned().collect::<Vec<_>>() {
                let service = std::sync::Arc::make_mut(state.services.get_mut(&name).expect("it is listed"));
                service.instances.sort_by_key(|instance| (instance.alloc_id, instance.port));
            }
        }
        let mut following = crate::digest::RoutingDigester::default();
        for state in &states {
            let Some(ServerMessage::Routing(received)) = send_in_chunks(ServerMessage::Routing(state.clone()).into()) else {
                panic!("it arrives as another message");
            };
            prop_assert_eq!(following.digest(state), from_scratch(&received));
            let first = model::RoutingSnapshot { generation: state.generation, ..states[0].clone() };
            prop_assert_eq!(from_scratch(state) == from_scratch(&first), *state == first);
        }
    }

    #[test]
    fn routing_state_of_any_size_is_reassembled(mut state in any::routing(), times in 0..400_usize) {
        state.nodes = state.nodes.iter().cycle().take(state.nodes.len() * times).cloned().collect();
        let generation = state.generation;
        let message = ServerMessage::Routing(state);
        prop_assert_eq!(send_in_chunks(chunks::compress(message.clone().into(), generation)), Some(message.clone()));
        prop_assert_eq!(send_in_chunks(message.clone().into()), Some(message));
    }

    #[test]
    fn messages_of_any_size_are_reassembled(message in any::server_message(), times in 0..4000_usize) {
        let message = match message {
            ServerMessage::Refused { reason } => ServerMessage::Refused { reason: reason.repeat(times) },
            other => other,
        };
        prop_assert_eq!(send_in_chunks(chunks::pack(message.clone().into())), Some(message));
    }

    /// Servers that do not support changes of single instances send whole services.
    #[test]
    fn complete_services_in_a_delta_replace_the_known_ones(older in any::routing(), newer in any::routing()) {
        let services = newer.services.values().cloned();
        let whole = pb::RoutingSnapshot::decode(match pb::ServerMessage::from(ServerMessage::Routing(newer.clone())).message {
            Some(pb::server_message::Message::Routing(bytes)) => bytes,
            other => panic!("{other:?}"),
        });
        let whole = whole.expect("decodes").services;
        let delta = pb::RoutingDelta { base: older.generation.0, services: whole, ..pb::RoutingDelta::default() };
        let message = pb::server_message::Message::RoutingDelta(delta.encode_to_vec().into());
        let read = ServerMessage::try_from(pb::ServerMessage { message: Some(message) }).expect("converts");
        let ServerMessage::RoutingDelta(delta) = read else { panic!("{read:?}") };
        let mut stored = older;
        prop_assert!(stored.apply(delta));
        for mut service in services {
            std::sync::Arc::make_mut(&mut service).instances.sort_by_key(|one| (one.alloc_id, one.port));
            prop_assert_eq!(&stored.services[&service.name], &service);
        }
    }

    #[test]
    fn snapshots_are_read_as_written(image in any::image()) {
        let bytes = snapshot::encode(&image);
        prop_assert_eq!(&snapshot::decode(&bytes).expect("decodes"), &image);
        let mut bytes = Vec::new();
        snapshot::write_in_parts(&image, 2, &mut bytes).expect("memory takes it");
        prop_assert_eq!(snapshot::decode(&bytes).expect("decodes"), image);
    }

    #[test]
    fn outcomes_are_read_as_written(outcome in any::outcome()) {
        let bytes = outcome::encode(&outcome);
        prop_assert_eq!(outcome::decode(&bytes).expect("decodes"), outcome);
    }

    #[test]
    fn agent_messages_are_read_as_written(message in any::agent_message()) {
        let bytes = pb::AgentMessage::from(&message).encode_to_vec();
        let read = pb::AgentMessage::decode(bytes.as_slice()).expect("protobuf");
        prop_assert_eq!(AgentMessage::try_from(read).expect("converts"), message);
    }

    #[test]
    fn server_messages_are_read_as_written(message in any::server_message()) {
        let bytes = pb::ServerMessage::from(&message).encode_to_vec();
        let read = pb::ServerMessage::decode(bytes.as_slice()).expect("protobuf");
        prop_assert_eq!(ServerMessage::try_from(read).expect("converts"), message);
    }

    #[test]
    fn damaged_bytes_are_refused_or_read_and_never_panic(
        envelope in any::envelope(),
        image in any::image(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in any::<prop::sample::Index>(),
    ) {
        for mut bytes in [command::encode(&envelope), snapshot::encode(&image)] {
            for (at, with) in &flips {
                let at = at.index(bytes.len());
                bytes[at] ^= with;
            }
            bytes.truncate(cut.index(bytes.len()) + 1);
            let _ = command::decode(&bytes);
            let _ = snapshot::decode(&bytes);
            let _ = outcome::decode(&bytes);
            let _ = pb::ServerMessage::decode(bytes.as_slice()).map(ServerMessage::try_from);
            let _ = pb::AgentMessage::decode(bytes.as_slice()).map(AgentMessage::try_from);
        }
    }

    #[test]
    fn garbage_is_refused_or_read_and_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
        let _ = command::decode(&bytes);
        let _ = snapshot::decode(&bytes);
        let _ = outcome::decode(&bytes);
        let _ = pb::ServerMessage::decode(bytes.as_slice()).map(ServerMessage::try_from);
    }

    #[test]
    fn a_job_survives_nomads_json(job in any::valid_job()) {
        let job = model::Job { source: None, ..job };
        let text = serde_json::to_string(&nomad_api::Job::from(&job)).expect("serialises");
        let read: nomad_api::Job = serde_json::from_str(&text).expect("parses");
        let mut read = model::Job::try_from(read).expect("converts");
        let mut expected = model::Job { version: 0, stable: false, submitted_at: Timestamp::NEVER, ..job };
        // Only the default limit can be either explicit or not.
        let policies = expected.groups.iter_mut().filter_map(|group| group.update.as_mut());
        policies.filter(|policy| !policy.has_default_limit()).for_each(|policy| policy.limit_explicit = None);
        for job in [&mut read, &mut expected] {
            cluster_state::features::adapt_job(job, model::ServiceProvider::Nomad);
        }
        prop_assert_eq!(read, expected);
    }
}

#[test]
fn a_command_of_a_newer_level_is_unknown() {
    let newer = Envelope {
        proposed_at: Timestamp(1),
        feature_level: FEATURE_LEVEL + 1,
        command: Command::SetFeatureLevel { level: 9 },
    };
    let refused = command::decode(&command::encode(&newer)).expect_err("refused");
    assert!(
        matches!(refused, command::DecodeError::UnknownCommand { feature_level } if feature_level == FEATURE_LEVEL + 1)
    );

    let bytes = pb::Envelope { proposed_at: 1, feature_level: 1, command: None }.encode_to_vec();
    let refused = command::decode(&bytes).expect_err("refused");
    assert!(matches!(refused, command::DecodeError::UnknownCommand { feature_level: 1 }));
}

#[test]
fn refusals_name_the_field() {
    let convert = |command| {
        let bytes = pb::Envelope { proposed_at: 1, feature_level: 1, command: Some(command) }.encode_to_vec();
        command::decode(&bytes).expect_err("refused").to_string()
    };
    use pb::envelope::Command as C;
    let role = C::UseToken(pb::UseToken { digest: vec![0; 32], role: 9, name: String::new(), user: None });
    assert!(convert(role).contains("command.role: unknown enum value 9"));
    let unset = C::UseToken(pb::UseToken { digest: vec![0; 32], role: 0, name: String::new(), user: None });
    assert!(convert(unset).contains("command.role: unknown enum value 0"));
    let digest = C::UseToken(pb::UseToken { digest: vec![0; 31], role: 1, name: String::new(), user: None });
    assert!(convert(digest).contains("command.digest: invalid length of 31 bytes"));
    let eval = C::RegisterJob(pb::RegisterJob { job: None, eval: None, enforce_index: None });
    assert!(convert(eval).contains("command.job: missing required field"));
    let port = pb::PortRequest { static_port: Some(70_000), ..Default::default() };
    let network = pb::Network { mode: 1, ports: vec![port], ..Default::default() };
    let restart =
        pb::RestartPolicy { mode: 1, interval: Some(Default::default()), delay: Some(Default::default()), attempts: 0 };
    let group = pb::TaskGroup { restart: Some(restart), network: Some(network), ..Default::default() };
    let job = pb::Job { kind: 1, groups: vec![group], ..Default::default() };
    let deep = C::RegisterJob(pb::RegisterJob { job: Some(job), eval: None, enforce_index: None });
    assert!(convert(deep).contains("command.job.groups[0].network.ports[0].static_port: 70000 is out of range"));
    let alloc =
        pb::Allocation { id: vec![0; 16], eval_id: vec![0; 16], node_id: vec![0; 16], job: 4, ..Default::default() };
    let placements = pb::AllocationSet { allocations: vec![alloc], ..Default::default() };
    let plan = pb::Plan { eval_id: vec![0; 16], placements: Some(placements), ..Default::default() };
    let dangling = C::ApplyPlan(pb::ApplyPlan { plan: Some(plan), follow_up: None });
    assert!(convert(dangling).contains("placements.allocations[0].job: index 4 is out of bounds"));
}

#[test]
fn a_snapshot_of_another_format_is_refused() {
    let bytes = pb::Snapshot { format: 2, ..Default::default() }.encode_to_vec();
    assert!(matches!(snapshot::decode(&bytes), Err(snapshot::DecodeError::UnknownFormat(2))));
    assert!(matches!(snapshot::decode(&[]), Err(snapshot::DecodeError::UnknownFormat(0))));
}

#[test]
fn allocations_of_one_job_share_it_after_decoding() {
    let job = std::sync::Arc::new(any::fixed_job());
    let allocs = (0..3).map(|slot| any::fixed_alloc(slot, job.clone())).collect::<Vec<_>>();
    let set = crate::convert::to_alloc_set(&allocs);
    assert_eq!(set.jobs.len(), 1);
    let read = crate::convert::from_alloc_set(set).expect("converts");
    assert_eq!(read, allocs);
    assert!(std::sync::Arc::ptr_eq(&read[0].job, &read[2].job));
}

/// Later versions must read what this one wrote. `MESHCTL_WRITE_FIXTURES=1` creates missing fixtures.
#[test]
fn fixtures_of_format_1_are_read() {
    let golden = |name: &str, bytes: Vec<u8>| {
        let path = format!("{}/tests/fixtures/{name}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("MESHCTL_WRITE_FIXTURES").is_some() && !std::path::Path::new(&path).exists() {
            std::fs::write(&path, &bytes).expect("the fixture is written");
        }
        let stored = std::fs::read(&path).expect("the fixture is there");
        assert_eq!(stored, bytes, "{name}: the encoding of format 1 changed");
        stored
    };
    for (name, envelope) in any::fixed_commands() {
        let stored = golden(&format!("command-1-{name}.bin"), command::encode(&envelope));
        assert_eq!(command::decode(&stored).expect("decodes"), envelope, "{name}");
    }
    let image = any::fixed_image();
    let stored = golden("snapshot-1.bin", snapshot::encode(&image));
    assert_eq!(snapshot::decode(&stored).expect("decodes"), image);
}

/// Commands and a snapshot with values in nearly every field, as each feature level wrote them. Nothing of them may be
/// lost. `MESHCTL_WRITE_FIXTURES=1` creates the missing ones of this level.
#[test]
fn fixtures_of_every_level_survive_reencoding() {
    let directory = format!("{}/tests/fixtures", env!("CARGO_MANIFEST_DIR"));
    let path = |name: &str| format!("{directory}/{name}.bin");
    if std::env::var_os("MESHCTL_WRITE_FIXTURES").is_some() {
        let commands = any::sampled_commands().into_iter();
        let commands = commands.map(|(kind, bytes)| (format!("command-{FEATURE_LEVEL}-{kind}"), bytes));
        for (name, bytes) in commands.chain([(format!("snapshot-{FEATURE_LEVEL}"), any::sampled_image())]) {
            if !std::path::Path::new(&path(&name)).exists() {
                std::fs::write(path(&name), bytes).expect("the fixture is written");
            }
        }
    }
    for entry in std::fs::read_dir(&directory).expect("there are fixtures") {
        let path = entry.expect("is listed").path();
        let name = path.display();
        let stored = std::fs::read(&path).expect("is there");
        let again = if path.to_string_lossy().contains("/snapshot-") {
            snapshot::encode(&snapshot::decode(&stored).unwrap_or_else(|error| panic!("{name}: {error}")))
        } else {
            command::encode(&command::decode(&stored).unwrap_or_else(|error| panic!("{name}: {error}")))
        };
        assert!(again == stored, "{name} changed when it was encoded again");
    }
}

#[test]
fn the_snapshot_of_level_11_has_what_that_level_adds() {
    let stored = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/snapshot-11.bin"));
    let image = snapshot::decode(&stored.expect("is there")).expect("decodes");
    assert!(!image.mesh.settings.modes.is_empty() && image.mesh.rollout.is_active() && !image.mesh.entries.is_empty());
    assert!(image.intentions.iter().any(|intention| intention.permissions().is_some()));
    assert!(!image.imports.imports.is_empty() && !image.audit_checkpoints.is_empty());
    assert!(!image.acl.sso.methods.is_empty() && !image.revoked_regions.is_empty());
}
