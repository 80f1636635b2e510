//! Large clusters: full tables, and changes of single nodes.

use super::*;

#[test]
fn the_slots_hold_two_rings_for_every_instance_at_any_size_of_services() {
    for instances in 1..=2000 {
        let services = (abi::maps::BACKENDS_MAX / instances).min(abi::maps::RING_HEADS_MAX);
        let slots = services * abi::slab_size(abi::slab_class_for(instances));
        assert!(2 * slots <= abi::maps::RING_SLOTS_MAX, "services of {instances} instances");
    }
}

#[test]
fn a_full_table_of_backends_leaves_changes_incremental() {
    // Backends in their grace period leave three ids.
    let retired = abi::Backend { flags: BACKEND_DOWN, ..abi::Backend::default() };
    let backends = (4..abi::maps::BACKENDS_MAX).map(|id| (id, retired)).collect();
    let mut snapshot = snapshot(web());
    let mut current = compile(&snapshot, &Indices::adopt(MapImage { backends, ..MapImage::default() }, NOW));

    snapshot.routing.services.insert("late".to_owned(), Arc::new(service("late", 2, vec![instance("late", 2, 9)])));
    let whole = compile(&snapshot, &current.indices);
    update(&snapshot, &mut current, &services_changed(["late"])).expect("the refusal is incremental");
    assert!(current.waits_for_capacity() && current.image() == whole.image());

    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).health = Health::Critical;
    update(&snapshot, &mut current, &services_changed(["web"])).expect("so is another service's change");
    assert_eq!(behind(current.image(), key("10.43.0.1", 80)), addresses(["10.64.2.2", "10.64.3.2"]));
    assert_eq!(current.problems, whole.problems);
}

#[test]
fn any_change_gives_freed_slots_to_the_rings_that_wait() {
    let mut snapshot = snapshot(web());
    let mut current = compile(&snapshot, &with_free_slots(251));
    Arc::make_mut(&mut web_of(&mut snapshot).instances[0]).health = Health::Critical;
    update(&snapshot, &mut current, &services_changed(["web"])).expect("is incremental");
    assert_eq!(current.waiting_for_slots().collect::<Vec<_>>(), ["web"]);

    update(&later(&snapshot, READER_GRACE), &mut current, &services_changed(["other"])).expect("is incremental");
    assert_eq!(current.problems, []);
    assert_eq!(behind(current.image(), key("10.43.0.1", 80)).len(), 2);
}

#[test]
fn a_host_port_that_did_not_fit_leaves_no_backend_behind() {
    let mut snapshot = snapshot(Vec::new());
    let address = ip("10.64.1.2");
    snapshot.endpoints.insert(address, endpoint(1, 2, &[(20_000, 8080)]));
    let mut current = compile(&snapshot, &with_free_slots(0));
    assert!(current.waits_for_capacity());

    snapshot.endpoints.clear();
    let whole = compile(&snapshot, &current.indices);
    let changes = Changes { endpoints: [address].into(), ..Changes::default() };
    update(&snapshot, &mut current, &changes).expect("is incremental");
    assert_eq!(current.image().backends, whole.image().backends);
}

/// A node that is missing joins. Of this node, which has the number 1, only the status changes.
fn change_node(snapshot: &mut Snapshot, number: u8, kind: u8, value: u8) {
    let statuses = [NodeStatus::Ready, NodeStatus::Suspect, NodeStatus::Disconnected, NodeStatus::Down];
    let known = snapshot.routing.nodes.get(node(number).id);
    let mut changed = known.map_or_else(|| node(number), RoutedNode::clone);
    match if number == 1 { 0 } else { kind } {
        0 | 1 => changed.status = statuses[usize::from(value) % statuses.len()],
        2 => changed.address = node(value).address,
        3 => changed.blocks = node(value).blocks,
        4 => changed.blocks.clear(),
        5 => _ = snapshot.neighbours.insert(changed.address, [value; 6]),
        6 => _ = snapshot.neighbours.remove(&changed.address),
        _ => return snapshot.routing.nodes.remove(changed.id),
    }
    snapshot.routing.nodes.insert(Arc::new(changed));
}

proptest! {
    /// Replaced machines share addresses and blocks with their successors.
    #[test]
    fn changes_of_nodes_equal_a_full_compilation(
        places in prop::collection::vec((2..12_u8, 2..12_u8), 4),
        history in prop::collection::vec(prop::collection::vec((1..8_u8, 0..9_u8, 2..12_u8), 1..4), 1..12),
    ) {
        let others = (2..).zip(places).map(|(number, (address, block))| {
            RoutedNode { address: node(address).address, blocks: node(block).blocks, ..node(number) }
        });
        let mut snapshot = snapshot([web(), vec![service("zeta", 2, vec![instance("zeta", 4, 9)])]].concat());
        snapshot.routing.nodes = [node(1)].into_iter().chain(others).map(Arc::new).collect();
        let mut current = fresh(&snapshot);
        for step in history {
            snapshot.now = snapshot.now.plus(Duration::from_secs(1));
            for (number, kind, value) in step {
                change_node(&mut snapshot, number, kind, value);
            }
            let whole = compile(&snapshot, &current.indices);
            let changes = Changes { nodes: true, ..Changes::default() };
            prop_assert!(update(&snapshot, &mut current, &changes).is_some());
            prop_assert_eq!(current.image(), whole.image());
            prop_assert_eq!(&current.services, &whole.services);
        }
    }
}
