mod fence;
mod world;

use crate::{Action, Body, Cause, Detector, InstanceKey, Message, PortState, Verdicts, apply};
use model::Instance;
use rand::RngExt;
use std::collections::BTreeSet;
use world::{Program, World, instance, node, routing};

const NOBODY: [usize; 0] = [];

/// Small clusters, where all nodes are neighbours, and larger ones.
fn worlds() -> impl Iterator<Item = World> {
    (0..12).map(|seed| {
        println!("seed {seed}");
        World::new([3, 5, 16][seed % 3], seed as u64)
    })
}

#[test]
fn all_nodes_follow_the_owners_report_and_a_probe_brings_the_instance_back() {
    for mut world in worlds() {
        let all = 0..world.machines.len();
        world.machines[1].program = Program::Closed;
        world.report(1, Some(Cause::Stopped));
        world.run(100);
        assert!(all.clone().all(|number| world.blamed_by(number) == [1]));

        // The task runs again, but does not listen yet.
        world.loss = 0.02;
        world.report(1, None);
        for _ in 0..40 {
            world.run(100);
            assert!(all.clone().all(|number| world.blamed_by(number) == [1]));
        }
        world.machines[1].program = Program::Listening;
        world.run(2000);
        assert!(all.clone().all(|number| world.blamed_by(number) == NOBODY));
    }
}

#[test]
fn among_restarting_instances_one_that_refuses_is_avoided() {
    let mut world = World::new(3, 1);
    for number in 0..3 {
        world.report(number, Some(Cause::Restarting));
    }
    world.run(100);
    world.machines[1].program = Program::Closed;
    world.machines[0].detector.on_tick([((instance(1).address, 8080).into(), 1)].into());
    world.run(500);
    let detector = &world.machines[0].detector;
    let applied = apply(detector.routing(), &detector.verdicts());
    let active: Vec<_> = applied.services["web"].instances.iter().map(|one| one.is_active()).collect();
    assert_eq!(active, [true, false, true]);
}

#[test]
fn a_failed_connection_to_a_host_port_finds_the_instance_behind_it() {
    let mut world = World::new(3, 1);
    let host_port = (node(1).address, 23456).into();
    let mapped = Instance { advertised_addr: Some(model::Advertised::Address(host_port)), ..instance(1) };
    world.machines[0].detector.on_routing(routing(3, [instance(0), mapped, instance(2)]));
    world.machines[1].has_agent = false;
    world.machines[1].program = Program::Closed;
    world.run(500);
    assert_eq!(world.blamed_by(0), NOBODY);

    world.machines[0].detector.on_tick([(host_port, 0)].into());
    world.run(500);
    assert_eq!(world.blamed_by(0), [1]);
}

#[test]
fn a_stale_node_follows_the_successor_at_a_host_port() {
    let mut world = World::new(3, 1);
    let successor = Instance { network: model::InstanceNetwork::Host, ..instance(1) };
    let former = Instance { alloc_id: model::AllocId::from_random(9), ..successor.clone() };
    world.machines[0].detector.on_routing(routing(3, [instance(0), former]));
    world.machines[1].detector.on_routing(routing(3, [instance(0), successor]));
    world.report(1, Some(Cause::CheckFailed));
    world.run(100);
    assert_eq!(world.blamed_by(0), [1]);
    world.report(1, None);
    world.run(2000);
    assert_eq!(world.blamed_by(0), NOBODY);
}

#[test]
fn a_report_expires_when_its_agent_has_gone() {
    let mut world = World::new(3, 1);
    world.report(1, Some(Cause::CheckFailed));
    world.run(60_000);
    world.machines[1].has_agent = false;
    world.run(295_000);
    assert_eq!(world.blamed_by(0), [1]);
    world.run(10_000);
    assert_eq!(world.blamed_by(0), NOBODY);
}

#[test]
fn a_caller_finds_a_dead_instance_without_its_agent() {
    for (program, limit_ms) in [(Program::Closed, 700), (Program::Removed, 3000)] {
        for mut world in worlds() {
            world.loss = 0.02;
            world.machines[0].has_clients = true;
            world.machines[1].has_agent = false;
            world.machines[1].program = program;
            world.run(limit_ms);
            for _ in 0..40 {
                assert_eq!(world.blamed_by(0), [1], "{program:?}");
                world.run(100);
            }
            let failed = world.machines[0].detector.take_failed_connections();
            assert!(failed[&InstanceKey::of(&instance(1))].of_probes > 1);
        }
    }
}

#[test]
fn idle_nodes_find_a_dead_node_and_one_that_is_cut_off_blames_nobody() {
    for mut world in worlds() {
        let size = world.machines.len();
        world.loss = 0.02;
        world.machines[0].has_clients = true;
        world.isolate(0);
        world.run(2000);
        assert!((1..size).all(|number| world.blamed_by(number) == [0]));

        // Its paths return one after the other.
        world.run(3000);
        world.cuts.retain(|(from, to)| from + to != 1);
        world.run(1000);
        world.cuts.clear();
        world.run(3000);
        assert!((0..size).all(|number| world.blamed_by(number) == NOBODY));
        assert!(world.ever_blamed.iter().all(|(by, blamed)| *by != 0 && *blamed == 0), "{:?}", world.ever_blamed);
    }
}

#[test]
fn a_node_that_dies_with_its_probers_is_found() {
    let mut world = World::new(16, 1);
    for number in 0..10 {
        world.isolate(number);
    }
    world.run(6000);
    assert!((10..16).all(|number| world.blamed_by(number) == Vec::from_iter(0..10)));
}

#[test]
fn a_one_way_link_concerns_only_its_two_ends() {
    for mut world in worlds() {
        world.machines[0].has_clients = true;
        world.machines[1].has_clients = true;
        world.cuts.insert((0, 1));
        world.run(1200);
        assert_eq!([world.blamed_by(0), world.blamed_by(1)], [[1], [0]]);
        world.run(6000);
        assert_eq!(world.ever_blamed, [(0, 1), (1, 0)].into());
    }
}

#[test]
fn a_node_that_only_its_clients_reach_serves_them_itself() {
    let mut world = World::new(3, 1);
    world.machines[0].has_clients = true;
    world.machines[0].has_outside_clients = true;
    world.isolate(0);
    world.run(2000);
    assert_eq!(world.blamed_by(0), [1, 2]);
}

#[test]
fn the_ingress_of_a_lone_survivor_ends_with_its_own_instance() {
    let mut world = World::new(3, 1);
    world.machines[0].has_clients = true;
    world.isolate(0);
    world.run(8000);
    assert_eq!(world.blamed_by(0), [1, 2]);
}

#[test]
fn a_node_that_is_cut_off_just_after_a_distant_node_has_died_avoids_it() {
    // It has had no reason to probe most nodes, and so it also tries their instances' ports.
    for dead in 1..16 {
        let mut world = World::new(16, 1);
        let ours_and_theirs = routing(16, [instance(0), instance(dead)]);
        world.machines[0].detector.on_routing(ours_and_theirs);
        world.machines[0].has_clients = true;
        world.isolate(dead);
        world.run(400);
        world.isolate(0);
        world.run(9000);
        assert_eq!(world.blamed_by(0), [dead]);
    }
}

#[test]
fn an_own_instance_that_recovers_without_a_server_serves_until_it_fails_again() {
    let mut world = World::new(3, 1);
    let detector = &mut world.machines[0].detector;
    let key = crate::InstanceKey::of(&instance(0));
    detector.on_routing(routing(3, [model::Instance { health: model::Health::Critical, ..instance(0) }]));

    // Whether its checks pass, whether there is a session, and whether it gets connections.
    let steps =
        [(true, true, false), (false, false, false), (true, false, true), (true, true, true), (false, true, false)];
    for (is_passing, has_session, serves) in steps {
        let passing = is_passing.then(|| key.clone()).into_iter().collect();
        detector.on_local_health(crate::LocalHealth { present: [key.alloc].into(), passing, ..Default::default() });
        detector.review_recovered(has_session);
        let effective = detector.effective_routing(&detector.verdicts());
        assert_eq!(key.find_active(&effective).is_some(), serves, "{is_passing} {has_session}");
    }
}

#[test]
fn a_node_that_the_servers_take_out_of_the_routing_keeps_its_own_instances_while_they_run() {
    let mut world = World::new(3, 1);
    let detector = &mut world.machines[0].detector;
    let mut without = routing(3, [instance(1)]);
    let disconnected = model::RoutedNode { status: model::NodeStatus::Disconnected, ..node(0) };
    without.nodes = [disconnected, node(1), node(2)].into_iter().map(std::sync::Arc::new).collect();
    for expected in [2, 2, 1] {
        if expected == 1 {
            detector.on_local_health(crate::LocalHealth::default());
        }
        detector.on_routing(without.clone());
        assert_eq!(detector.routing().services["web"].instances.len(), expected);
    }
}

#[test]
fn a_restarted_agent_goes_on_avoiding() {
    let mut world = World::new(5, 1);
    world.report(1, Some(Cause::CheckFailed));
    world.isolate(2);
    world.run(10_000);
    let earlier = std::mem::replace(&mut world.machines[0].detector, crate::Detector::new(node(0).id, 7));
    world.machines[0].detector.on_routing(earlier.routing().clone());
    world.machines[0].detector.restore(earlier.verdicts());
    for _ in 0..50 {
        assert_eq!(world.blamed_by(0), [1, 2]);
        world.run(100);
    }
    world.report(1, None);
    world.cuts.clear();
    world.run(3000);
    assert_eq!(world.blamed_by(0), NOBODY);
}

#[test]
fn the_survivor_of_two_machines_avoids_the_other() {
    let mut world = World::new(2, 1);
    world.isolate(1);
    world.run(1200);
    assert_eq!(world.blamed_by(0), [1]);
}

#[test]
fn loss_pauses_and_clients_get_no_healthy_instance_blamed_in_ten_minutes() {
    let mut world = World::new(5, 1);
    world.loss = 0.02;
    world.machines[0].has_scanner = true;
    world.machines[0].has_outside_clients = true;
    world.machines[4].program = Program::QueueFull;
    for _ in 0..600 {
        let paused = &mut world.machines[world.random.random_range(0..5)];
        paused.has_clients = true;
        paused.paused_until = world.now_ms + world.random.random_range(0..3000);
        world.run(1000);
    }
    assert_eq!(world.ever_blamed, BTreeSet::new());
}

#[test]
fn a_service_without_tcp_is_not_blamed_and_probes_end_with_its_clients() {
    let mut world = World::new(3, 1);
    for machine in &mut world.machines {
        machine.program = Program::Closed;
    }
    world.machines[0].has_clients = true;
    world.run(5000);
    world.machines[0].has_clients = false;
    world.run(5000);
    assert_eq!(world.ever_blamed, BTreeSet::new());

    world.machines[0].packets_sent = 0;
    world.run(4000);
    assert_eq!(world.machines[0].packets_sent, 20, "two neighbours, every 400 ms");
}

#[test]
fn a_lone_instance_is_not_probed_for_its_callers() {
    let address = (instance(1).address, 8080).into();
    for count in [1, 2] {
        let mut detector = crate::Detector::new(node(0).id, 7);
        detector.on_routing(routing(3, (1..=count).map(instance)));
        detector.on_tick([(address, 0)].into());
        let is_probe = |action: &crate::Action| matches!(action, crate::Action::Connect(to) if *to == address);
        assert_eq!(detector.take_actions().iter().any(is_probe), count > 1);
    }
}

#[test]
fn nobody_acts_on_hearsay() {
    let mut world = World::new(5, 1);
    let key = InstanceKey::of(&instance(1));
    let answer = Body::Answer { nonce: 7, instances: vec![(key.clone(), Some(Cause::Stopped))] };
    for body in [Body::NodeSilent(node(1).id), Body::InstancesFailed(vec![key]), answer] {
        world.machines[0].detector.on_message(Message { from: node(1).id, body });
        world.run(2000);
    }
    assert_eq!(world.ever_blamed, BTreeSet::new());
}

#[test]
fn an_idle_node_sends_as_much_in_any_cluster() {
    for size in [4, 100] {
        let mut world = World::new(size, 1);
        world.machines[0].packets_sent = 0;
        world.run(2000);
        assert_eq!(world.machines[0].packets_sent, 15);
    }
}

#[test]
fn a_service_keeps_its_best_instances() {
    let with_own_route = |number| Instance { tags: vec![format!("urlprefix-/{number}")], ..instance(number) };
    let routing = routing(2, (0..2).map(with_own_route));
    let best_first = [None, Some(Cause::Restarting), Some(Cause::CheckFailed), Some(Cause::NodeSilent)];
    for ranks in (0..16).map(|both| [both / 4, both % 4]) {
        let verdicts: Verdicts = (0..2)
            .filter_map(|number| Some((InstanceKey::of(&instance(number)), best_first[ranks[number]]?)))
            .collect();
        for (number, applied) in apply(&routing, &verdicts).services["web"].instances.iter().enumerate() {
            assert_eq!(applied.is_active(), ranks[number] <= ranks[1 - number], "{ranks:?}");
        }
    }
}

#[test]
fn an_instance_in_the_host_network_is_avoided_while_the_tunnel_from_its_node_is_blocked() {
    for mut world in worlds() {
        world.use_host_network();
        world.machines[0].has_clients = true;
        world.machines[0].has_outside_clients = true;
        world.machines[0].has_scanner = true;
        world.machines[2].has_agent = false;
        world.run(5000);
        assert!(world.ever_blamed.is_empty());

        world.tunnel_cuts.insert((1, 0));
        world.run(2600);
        for _ in 0..40 {
            assert_eq!(world.blamed_by(0), [1]);
            world.run(100);
        }
        world.tunnel_cuts.clear();
        world.run(3000);
        assert_eq!(world.blamed_by(0), NOBODY);
    }
}

#[test]
fn instances_with_different_virtual_ports_vouch_for_each_other_only_behind_one_kernel_port() {
    for (tag, blamed) in [("urlprefix-:66 proto=tcp", &[1][..]), ("primary", &[])] {
        let mut world = World::new(3, 0);
        let of_own_port =
            |number| Instance { vip_port: Some(6000 + number as u16), tags: vec![tag.to_owned()], ..instance(number) };
        world.machines[0].detector.on_routing(routing(3, (0..3).map(of_own_port)));
        world.machines[0].has_clients = true;
        world.machines[1].program = Program::Closed;
        world.run(1000);
        assert_eq!(world.blamed_by(0), blamed);
    }
}

/// Runs a node for so many ticks, in which only TCP ports answer it. Returns the number of its hints.
fn run_without_probe_answers(detector: &mut Detector, ticks: usize) -> usize {
    let mut hints = 0;
    for _ in 0..ticks {
        // A client is the witness.
        detector.on_tick([(([192, 0, 2, 1], 80).into(), 1)].into());
        for action in detector.take_actions() {
            match action {
                Action::Broadcast(_) => hints += 1,
                Action::Connect(address) => detector.on_port_answer(address, PortState::Open),
                _ => {}
            }
        }
    }
    hints
}

#[test]
fn a_node_that_reaches_few_of_its_peers_sends_a_bounded_number_of_hints() {
    let mut detector = Detector::new(node(0).id, 1);
    detector.on_routing(routing(250, []));
    let hints = run_without_probe_answers(&mut detector, 1000);
    assert!((100..=651).contains(&hints), "{hints}");
}

#[test]
fn a_node_that_drops_probes_is_used_once_its_first_instance_answers() {
    let mut detector = Detector::new(node(0).id, 1);
    detector.on_routing(routing(3, []));
    run_without_probe_answers(&mut detector, 50);
    detector.on_routing(routing(3, [instance(1)]));
    assert_eq!(Vec::from_iter(detector.verdicts().into_values()), [Cause::NodeSilent]);
    run_without_probe_answers(&mut detector, 50);
    assert_eq!(detector.verdicts(), Verdicts::new());
}
