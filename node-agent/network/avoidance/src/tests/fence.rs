//! Generated histories of one node's addresses, while two other nodes come and go.

use super::world::{instance, node, routing};
use crate::{Action, Fencer, History};
use model::{AllocId, Generation, Instance, NodeStatus, RoutedNode};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

/// By port.
type Listed = BTreeMap<u16, Arc<Instance>>;

fn is_refused(fencer: &Fencer, from: usize, port: u16) -> bool {
    let fences = fencer.fences().unwrap();
    let retired = fences.retired.get(&SocketAddrV4::new(Ipv4Addr::new(10, 64, 0, 2), port));
    fences.stale.get(&Ipv4Addr::new(10, 0, from as u8, 1)).zip(retired).is_some_and(|(known, retired)| known < retired)
}

#[test]
fn a_stale_node_reaches_the_instances_that_it_knows_and_no_other_service() {
    let mut refusals = 0;
    for seed in 0..20 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut fencer = Fencer::new(node(0).id, Some(History::default()));
        let mut routing = routing(3, []);
        let mut listed = Listed::new();
        let mut away = BTreeMap::<usize, Listed>::new();
        for generation in 1..150 {
            let port = random.random_range(1..4);
            let peer = random.random_range(1..3);
            match random.random_range(0..8) {
                0 if away.remove(&peer).is_none() => _ = away.insert(peer, listed.clone()),
                1 => {
                    let saved = serde_json::to_vec(fencer.history()).unwrap();
                    fencer = Fencer::new(node(0).id, serde_json::from_slice(&saved).unwrap());
                }
                2 | 3 => _ = listed.remove(&port),
                _ => {
                    let service = ["a", "b", "c"][random.random_range(0..3)].to_owned();
                    let alloc_id = AllocId::from_random(generation.into());
                    listed.insert(port, Arc::new(Instance { service, alloc_id, port, ..instance(0) }));
                }
            }
            let status = if away.contains_key(&peer) { NodeStatus::Suspect } else { NodeStatus::Ready };
            routing.nodes.insert(Arc::new(RoutedNode { status, ..node(peer) }));
            routing.generation = Generation(generation);
            fencer.on_routing(&routing, listed.values());
            for _ in 0..if random.random_ratio(1, 30) { 2000 } else { 5 } {
                for action in fencer.on_tick(true) {
                    let Action::Send(to, _) = action else { unreachable!() };
                    if routing.nodes.get(to).unwrap().status == NodeStatus::Ready {
                        fencer.on_generation(to, generation);
                    }
                }
            }

            for peer in 1..3 {
                for (port, expected) in away.get(&peer).unwrap_or(&listed) {
                    let Some(actual) = listed.get(port) else { continue };
                    let is_refused = is_refused(&fencer, peer, *port);
                    assert!(is_refused || actual.service == expected.service, "seed {seed}, step {generation}");
                    assert!(!is_refused || actual.alloc_id != expected.alloc_id, "seed {seed}, step {generation}");
                    refusals += usize::from(is_refused);
                }
            }
        }
    }
    assert!(refusals > 100);
}

#[test]
fn a_new_node_fences_its_block_only_from_those_that_are_away_already() {
    let mut routing = routing(3, []);
    let mut fencer = Fencer::new(node(0).id, None);
    for peer in [1, 2] {
        routing.nodes.insert(Arc::new(RoutedNode { status: NodeStatus::Suspect, ..node(peer) }));
        fencer.on_routing(&routing, [].iter());
    }
    assert_eq!([is_refused(&fencer, 1, 0), is_refused(&fencer, 2, 0)], [true, false]);
}

#[test]
fn a_removed_node_stays_fenced_for_as_long_as_it_answers_probes() {
    let mut routing = routing(2, []);
    let mut fencer = Fencer::new(node(0).id, None);
    routing.nodes.insert(Arc::new(RoutedNode { status: NodeStatus::Suspect, ..node(1) }));
    fencer.on_routing(&routing, [].iter());
    routing.nodes.remove(node(1).id);
    fencer.on_routing(&routing, [].iter());

    let run_for_hours = |fencer: &mut Fencer, hours: u32, answers: bool| {
        for _ in 0..hours * 36_000 {
            for action in fencer.on_tick(true) {
                if let (Action::ProbeNode { address, .. }, true) = (action, answers) {
                    fencer.on_probe_answer(address);
                }
            }
        }
    };
    run_for_hours(&mut fencer, 2, true);
    assert!(is_refused(&fencer, 1, 0));

    // Another machine may have its address by now. If the node comes back, it is fenced again, also by a later agent.
    run_for_hours(&mut fencer, 2, false);
    assert!(!is_refused(&fencer, 1, 0));
    let saved = serde_json::to_vec(fencer.history()).unwrap();
    let mut fencer = Fencer::new(node(0).id, serde_json::from_slice(&saved).unwrap());
    fencer.on_routing(&routing, [].iter());
    run_for_hours(&mut fencer, 1, true);
    assert!(is_refused(&fencer, 1, 0));

    run_for_hours(&mut fencer, 7 * 24 + 1, false);
    assert_eq!(fencer.fences(), Some(dataplane::Fences::default()));
}

#[test]
fn a_node_that_is_cut_off_again_just_after_its_return_stays_fenced() {
    let mut routing = routing(2, []);
    let mut fencer = Fencer::new(node(0).id, Some(History::default()));
    let steps = [
        (NodeStatus::Suspect, 1, 10),
        (NodeStatus::Ready, 1, 50),
        (NodeStatus::Ready, 2, 70),
        (NodeStatus::Suspect, 2, 200),
    ];
    for (status, owner, ticks) in steps {
        routing.generation.0 += 1;
        routing.nodes.insert(Arc::new(RoutedNode { status, ..node(1) }));
        let listed = Instance { service: format!("s{owner}"), alloc_id: AllocId::from_random(owner), ..instance(0) };
        fencer.on_routing(&routing, [Arc::new(listed)].iter());
        for _ in 0..ticks {
            fencer.on_tick(true);
        }
        assert_eq!(is_refused(&fencer, 1, 8080), owner == 2);
    }
}

#[test]
fn a_silent_node_is_fenced_from_a_static_port_before_the_servers_miss_it() {
    let mut routing = routing(3, []);
    let mut fencer = Fencer::new(node(0).id, Some(History::default()));
    fencer.on_routing(&routing, [Arc::new(Instance { address: node(0).address, ..instance(0) })].iter());
    routing.generation = Generation(2);
    fencer.on_routing(&routing, [].iter());
    assert_eq!(fencer.on_tick(true).len(), 2);
    fencer.on_generation(node(1).id, 2);

    // If it stays ready, it is of a release that does not answer.
    for (ticks, expected) in [(2, dataplane::Fences::sources_of(&node(2)).collect()), (120, Vec::new())] {
        for _ in 0..ticks {
            fencer.on_tick(true);
        }
        assert_eq!(Vec::from_iter(fencer.fences().unwrap().stale.into_keys()), expected);
    }
}

#[test]
fn another_service_gets_a_host_port_only_when_every_node_has_answered_or_is_fenced() {
    let address = "10.0.0.1:8080".parse().unwrap();
    let former = Instance { address: node(0).address, ..instance(0) };
    let same = [former.service.clone()].into();
    let other = ["other".to_owned()].into();
    for answers in [true, false] {
        let mut routing = routing(2, []);
        let mut fencer = Fencer::new(node(0).id, Some(History::default()));
        assert!(fencer.claim(address, &other));
        fencer.on_routing(&routing, [Arc::new(former.clone())].iter());
        assert!(fencer.claim(address, &same) && !fencer.claim(address, &other));
        routing.generation = Generation(2);
        fencer.on_routing(&routing, [].iter());
        assert!(fencer.claim(address, &same) && !fencer.claim(address, &other));

        if answers {
            fencer.on_generation(node(1).id, 2);
        } else {
            for _ in 0..3 {
                fencer.on_tick(true);
            }
        }
        assert!(fencer.claim(address, &other));
        assert_eq!(fencer.fences().unwrap().stale.is_empty(), answers);
    }
}

#[test]
fn a_reinstalled_machine_fences_its_static_host_ports() {
    let address = "10.0.0.1:8080".parse().unwrap();
    for (status, is_fenced) in [(NodeStatus::Suspect, true), (NodeStatus::Ready, false)] {
        let mut routing = routing(2, []);
        routing.nodes.insert(Arc::new(RoutedNode { status, ..node(1) }));
        let mut fencer = Fencer::new(node(0).id, None);
        fencer.on_routing(&routing, [].iter());
        assert!(fencer.claim(address, &["web".to_owned()].into()));
        assert_eq!(fencer.fences().unwrap().retired.contains_key(&address), is_fenced);
    }
}

#[test]
fn a_stale_node_is_also_fenced_at_the_source_address_that_it_has_named() {
    let second = Ipv4Addr::new(10, 0, 1, 77);
    let mut routing = routing(2, []);
    routing.nodes.insert(Arc::new(RoutedNode { status: NodeStatus::Suspect, ..node(1) }));
    let mut fencer = Fencer::new(node(0).id, None);
    fencer.on_routing(&routing, [].iter());
    let floating = Ipv4Addr::new(10, 0, 1, 78);
    fencer.on_sources(node(1).id, vec![second, floating]);
    assert!([second, floating].iter().all(|source| fencer.fences().unwrap().stale.contains_key(source)));

    fencer.on_sources(node(0).id, vec![floating]);
    let stale = fencer.fences().unwrap().stale;
    assert!(stale.contains_key(&second) && !stale.contains_key(&floating));
}

#[test]
fn after_a_reboot_only_a_port_that_has_changed_hands_waits_for_a_server() {
    let address = "10.0.0.1:8080".parse().unwrap();
    let former = Instance { address: node(0).address, ..instance(0) };
    let same = [former.service.clone()].into();
    let other = ["other".to_owned()].into();
    let mut routing = routing(2, []);
    let mut before = Fencer::new(node(0).id, Some(History::default()));
    before.on_routing(&routing, [Arc::new(former)].iter());
    routing.generation = Generation(2);
    before.on_routing(&routing, [].iter());

    let mut rebooted = Fencer::new(node(0).id, Some(before.history().clone()));
    assert!(rebooted.needs_server(address, &other) && !rebooted.needs_server(address, &same));
    rebooted.on_routing(&routing, [].iter());
    assert!(!rebooted.needs_server(address, &other));
}
