//! Fault injection, with clients that keep sending requests.

use std::collections::BTreeSet;

use consensus::MembershipChange;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::Focus;
use crate::network::Conditions;
use crate::world::{CheckResult, SERVERS, World};

/// Causes faults and sends client requests for `duration` of virtual time.
pub fn inject_faults(world: &mut World, duration: u64) -> CheckResult {
    let end = world.now + duration;
    let mut next_fault = world.now;
    while world.now < end {
        let next_request = world.now + world.rng.random_range(1..60);
        while world.advance(next_request)? {}
        request(world)?;
        world.watch()?;
        world.lock()?;
        disturb_election(world)?;
        if world.now >= next_fault {
            fault(world)?;
            world.invariants.on_interval(&world.nodes)?;
            next_fault = world.now + world.rng.random_range(100..1500);
        }
    }
    Ok(())
}

/// Ends all faults of servers, and restarts them.
pub fn heal(world: &mut World) -> CheckResult {
    world.links.heal();
    world.weather = Conditions::CALM;
    world.fsync_max_ms.clear();
    world.full_until.clear();
    world.broken_disks.clear();
    world.paused.clear();
    SERVERS.iter().try_for_each(|server| world.start(*server))
}

fn request(world: &mut World) -> CheckResult {
    if world.rng.random_bool(0.3) { world.read() } else { world.write() }
}

/// Reboots servers, preferably while there is no leader: a crash is most likely to break promises made by
/// votes.
fn disturb_election(world: &mut World) -> CheckResult {
    let reboots = world.leader().is_none() && world.rng.random_bool(0.15);
    let server = SERVERS.choose(&mut world.rng).copied().unwrap_or(1);
    if !reboots || world.node(server).running.is_none() {
        return Ok(());
    }
    world.crash(server);
    world.start(server)
}

fn fault(world: &mut World) -> CheckResult {
    let server = SERVERS.choose(&mut world.rng).copied().unwrap_or(1);
    match world.plan.focus {
        Focus::Membership if world.rng.random_bool(0.6) => return change(world, server),
        Focus::Elections if world.rng.random_bool(0.6) => return restart_leader(world),
        _ => {}
    }
    match world.rng.random_range(0..28) {
        0..=3 => crash(world, server),
        4 => SERVERS.iter().for_each(|server| crash(world, *server)),
        5 => crash_leader(world),
        6..=8 => return SERVERS.iter().try_for_each(|server| world.start(*server)),
        9..=11 => split(world),
        12..=13 => world.links.heal(),
        14 => world.weather = Conditions::random(&mut world.rng),
        15 if world.plan.focus != Focus::Elections => world.weather = Conditions::CALM,
        15 => world.weather = Conditions::SLOW,
        16 => slow_disk(world, server),
        17 => return world.transfer(server),
        18 => drop(world.broken_disks.insert(server)),
        19 => pause(world, server),
        20 => wrong_clock(world, server),
        21 => world.disconnect(server),
        22 => cut_link(world, server),
        23..=24 => slow_link(world, server),
        25 => fill_disk(world, server),
        _ => return change(world, server),
    }
    Ok(())
}

fn crash(world: &mut World, server: u64) {
    if world.node(server).running.is_some() {
        world.crash(server);
    }
}

fn crash_leader(world: &mut World) {
    if let Some(leader) = world.leader() {
        world.crash(leader);
        world.disconnect(leader);
    }
}

/// Restarts the leader. Others may be elected in the meantime, and it may vote again.
pub fn restart_leader(world: &mut World) -> CheckResult {
    let leader = world.leader();
    crash_leader(world);
    leader.map_or(Ok(()), |leader| world.start(leader))
}

fn split(world: &mut World) {
    let side: BTreeSet<u64> = SERVERS.into_iter().filter(|_| world.rng.random_bool(0.4)).collect();
    let both_ways = world.rng.random_bool(0.7);
    world.links.split(&side, &SERVERS, both_ways);
}

/// Cuts the link between two servers, in one or both directions, while the rest hear both.
fn cut_link(world: &mut World, from: u64) {
    let to = SERVERS.choose(&mut world.rng).copied().unwrap_or(1);
    let both_ways = world.rng.random_bool(0.7);
    world.links.cut(from, to, both_ways);
}

/// Delays a link by up to more than an election timeout.
fn slow_link(world: &mut World, from: u64) {
    let to = SERVERS.choose(&mut world.rng).copied().unwrap_or(1);
    let late = world.rng.random_range(20..1500);
    world.links.slow_down(from, to, late);
}

fn pause(world: &mut World, server: u64) {
    let length = world.rng.random_range(100..4000);
    world.paused.insert(server, world.now + length);
}

/// Sets a wrong wall clock, which may show any time. The rate of the monotonic clock only matters to leases,
/// which tolerate a tenth.
fn wrong_clock(world: &mut World, server: u64) {
    let error = world.rng.random_range(0..7200);
    world.clock_errors.insert(server, error);
    if !world.plan.leases {
        let pace = world.rng.random_range(50..=200);
        world.paces.insert(server, pace);
    }
}

fn fill_disk(world: &mut World, server: u64) {
    let length = world.rng.random_range(100..5000);
    world.full_until.insert(server, world.now + length);
}

/// Makes a disk busy, or hang for seconds.
fn slow_disk(world: &mut World, server: u64) {
    let max = [8, 60, 400, 5000].choose(&mut world.rng).copied().unwrap_or(8);
    world.fsync_max_ms.insert(server, max);
}

/// Adds or removes one or more servers, usually depending on their current role.
fn change(world: &mut World, server: u64) -> CheckResult {
    let leader = world.leader().and_then(|leader| world.node(leader).running.as_ref());
    let Some(group) = leader.map(|running| running.core.current_group_state()) else { return Ok(()) };
    let others: Vec<u64> = SERVERS.into_iter().filter(|other| *other != server && world.rng.random_bool(0.4)).collect();
    let mut changes = Vec::new();
    for server in std::iter::once(server).chain(others) {
        changes.extend(match (group.voters.contains(&server), group.learners.contains(&server)) {
            _ if world.rng.random_bool(0.02) => Some(MembershipChange::Promote(server)), // may be refused
            (true, _) => world.rng.random_bool(0.4).then_some(MembershipChange::Remove(server)),
            (false, true) => Some(MembershipChange::Promote(server)),
            (false, false) => Some(MembershipChange::AddLearner(server)),
        });
    }
    world.change(&changes)
}
