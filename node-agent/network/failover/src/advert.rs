//! The Ethernet frames in which nodes broadcast their claims. Each frame stands by itself.
//!
//! ```text
//! "mca1" | cluster (8) | node (4) | length of name (1) | name | number of claims (1) | claims | exact fitnesses (1 each)
//! claim: address (16) | fitness (1) | cause, or 0 if not held (1) | earlier holder (4) | time, or view if not held (8)
//! ```
//!
//! Only 0.5.0 sends exact fitnesses. Its claims have `Leaving` in place of `Stranded` and `Outdated`.

use crate::neighbour::{BROADCAST, ethernet};
use crate::{Cause, Claim, Fitness, Mac, Move, NodeAddress};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// IEEE 802 reserves it for local use.
pub const ETHER_TYPE: u16 = 0x88b5;
const MAGIC: [u8; 4] = *b"mca1";
const NAME_BYTES_MAX: usize = 63;
/// With the longest name, these fit into 1,280 bytes.
const CLAIMS_PER_FRAME: usize = 38;

/// The positions in these lists are the codes on the wire, so new values go to the end.
pub(crate) const FITNESSES: [Fitness; 6] =
    [Fitness::Unable, Fitness::Leaving, Fitness::CutOff, Fitness::Ready, Fitness::Stranded, Fitness::Outdated];
const CAUSES: [Option<Cause>; 8] = [
    None,
    Some(Cause::Vacant),
    Some(Cause::HolderLost),
    Some(Cause::AgentStopped),
    Some(Cause::HolderLeaving),
    Some(Cause::HolderUnable),
    Some(Cause::HolderCutOff),
    Some(Cause::Spread),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sender {
    /// Tells the clusters on one segment apart.
    pub cluster: u64,
    pub node: NodeAddress,
    pub name: String,
    pub mac: Mac,
}

pub fn encode(sender: &Sender, claims: &[Claim]) -> Vec<Vec<u8>> {
    let name = &sender.name.as_bytes()[..sender.name.len().min(NAME_BYTES_MAX)];
    let frame = |claims: &[Claim]| {
        let mut frame = ethernet(BROADCAST, sender.mac, ETHER_TYPE);
        frame.extend(MAGIC);
        frame.extend(sender.cluster.to_be_bytes());
        frame.extend(sender.node.octets());
        frame.push(name.len() as u8);
        frame.extend(name);
        frame.push(claims.len() as u8);
        claims.iter().for_each(|claim| put_claim(&mut frame, claim));
        frame
    };
    claims.chunks(CLAIMS_PER_FRAME).map(frame).collect()
}

fn put_claim(frame: &mut Vec<u8>, claim: &Claim) {
    frame.extend(match claim.address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    });
    frame.push(code(&FITNESSES, claim.fitness));
    frame.push(code(&CAUSES, claim.held.map(|held| held.cause)));
    frame.extend(claim.held.and_then(|held| held.from).unwrap_or(Ipv4Addr::UNSPECIFIED).octets());
    frame.extend(claim.held.map_or(claim.view, |held| held.at).to_be_bytes());
}

fn coarse(fitness: Fitness) -> Fitness {
    if matches!(fitness, Fitness::Stranded | Fitness::Outdated) { Fitness::Leaving } else { fitness }
}

pub(crate) fn code<T: PartialEq>(all: &[T], value: T) -> u8 {
    all.iter().position(|other| *other == value).unwrap_or_default() as u8
}

/// `None` for anything but a whole advert.
pub fn decode(mut frame: &[u8]) -> Option<(Sender, Vec<Claim>)> {
    let bytes = &mut frame;
    let _destination: Mac = take(bytes)?;
    let mac = take(bytes)?;
    if take(bytes)? != ETHER_TYPE.to_be_bytes() || take(bytes)? != MAGIC {
        return None;
    }
    let cluster = u64::from_be_bytes(take(bytes)?);
    let node = Ipv4Addr::from(take::<4>(bytes)?);
    let [name_len] = take(bytes)?;
    let name = String::from_utf8_lossy(bytes.split_off(..usize::from(name_len))?).replace(char::is_control, "?");
    let [count] = take(bytes)?;
    let mut claims: Vec<Claim> = (0..count).map(|_| take_claim(bytes)).collect::<Option<_>>()?;
    for (claim, exact) in claims.iter_mut().zip(*bytes) {
        // The rest of a short frame may also be padding.
        if let Some(exact) = FITNESSES.get(usize::from(*exact)).filter(|exact| coarse(**exact) == claim.fitness) {
            claim.fitness = *exact;
        }
    }
    Some((Sender { cluster, node, name, mac }, claims))
}

fn take_claim(bytes: &mut &[u8]) -> Option<Claim> {
    let address = Ipv6Addr::from(take::<16>(bytes)?).to_canonical();
    let [fitness, cause] = take(bytes)?;
    let from = Some(Ipv4Addr::from(take::<4>(bytes)?)).filter(|from| !from.is_unspecified());
    let at = u64::from_be_bytes(take(bytes)?);
    // A later release may know more causes. Its node holds the address all the same.
    let cause = CAUSES.get(usize::from(cause)).copied().unwrap_or(Some(Cause::Vacant));
    let fitness = *FITNESSES.get(usize::from(fitness))?;
    let held = cause.map(|cause| Move { cause, from, at });
    Some(Claim { address, fitness, held, view: if held.is_some() { 0 } else { at } })
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
