//! Translates a rule of nf_tables, which is a program for a register machine, into tests and an action. The numbers are
//! those of linux/netfilter/nf_tables.h.

use super::listing::{find, number, text};
use super::nftables::DATA_VALUE;
use crate::message::attributes_in;
use port_access::iptables::Extension;
use port_access::ruleset::{Action, Byte, Element, Field, Operand, Rule, Test, USUAL_MSS, constant, masked};
use std::io;
use std::sync::Arc;

const RULE_EXPRESSIONS: u16 = 4;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const DATA_VERDICT: u16 = 2;
const VERDICT_REGISTER: u32 = 0;
const REGISTER_BYTES: usize = 80;
const NAME_BYTES: u32 = 16;
/// The flag by which most expressions are negated.
const INVERTED: u32 = 1;
const TCP: u8 = 6;
const MSS_OPTION: u8 = 2;
/// The key of a mark, in `meta` and in `ct`.
const MARK: u32 = 3;

/// The sets of a table.
pub trait Sets {
    /// The length of a set's keys, and its elements.
    fn get(&mut self, name: &str) -> io::Result<(usize, Arc<[Element]>)>;
}

/// `is_ipv6` concerns only the extensions of iptables, whose tables have one family.
pub fn parse_rule(attributes: &[u8], is_ipv6: bool, sets: &mut impl Sets) -> io::Result<Rule> {
    let registers = Field::Unknown("an unset register").bytes(0, REGISTER_BYTES as u32);
    let mut machine = Machine { registers, rule: Rule::default(), is_ipv6 };
    for expression in attributes_in(find(attributes, &[RULE_EXPRESSIONS]).unwrap_or_default()) {
        let name = text(find(expression.value(), &[EXPRESSION_NAME]).unwrap_or_default());
        let data = find(expression.value(), &[EXPRESSION_DATA]).unwrap_or_default();
        let is_understood =
            if name == "lookup" { machine.lookup(data, sets)? } else { machine.add(&name, data).is_some() };
        if !is_understood {
            // It may have written any register, or may give a verdict.
            machine.rule.may_deny(&format!("`{name}`"));
            break;
        }
    }
    Ok(machine.rule)
}

/// The verdict in a `NFTA_DATA_*` attribute, if that is one.
pub fn verdict(data: &[u8]) -> Option<Action> {
    let verdict = find(data, &[DATA_VERDICT])?;
    let chain = || find(verdict, &[2]).map(text);
    Some(match number(verdict, 1)?.cast_signed() {
        1 => Action::Accept,
        -2 | -1 => Action::Continue,
        -3 => Action::Jump(chain()?),
        -4 => Action::Goto(chain()?),
        -5 => Action::Return,
        _ => Action::Deny,
    })
}

struct Machine {
    /// What each byte of the registers holds.
    registers: Vec<Byte>,
    rule: Rule,
    is_ipv6: bool,
}

impl Machine {
    /// `None` for an expression that is unknown or malformed.
    fn add(&mut self, name: &str, data: &[u8]) -> Option<()> {
        let at = |kind| number(data, kind);
        let value = |kind| find(data, &[kind, DATA_VALUE]);
        match name {
            "counter" | "log" | "last" | "objref" | "flow_offload" | "dup" => {}
            "payload" => match at(1) {
                Some(register) => self.write(register, &header(at(2)?).bytes(at(3)?, at(4)?.min(64)))?,
                None => self.rule.may_deny("a change of the packet"),
            },
            "meta" => match at(1) {
                Some(register) => self.write(register, &self.as_set(meta(at(2)?)))?,
                None if at(2)? == MARK => self.rule.change_marks().packet = vec![self.read(at(3)?, 4)?],
                None => {}
            },
            "ct" => match at(1) {
                Some(register) => self.write(register, &self.as_set(connection(at(2)?)))?,
                None if at(2)? == MARK => self.rule.change_marks().connection = vec![self.read(at(4)?, 4)?],
                None => {}
            },
            "fib" => self.write(at(1)?, &route(at(2)?, at(3)?))?,
            // Of a header that the packet lacks, only the absence can be read.
            "exthdr" => match (at(1), at(6).unwrap_or_default(), at(5).unwrap_or_default() & 1) {
                (None, ..) => {}
                (Some(register), 1, 0) if (find(data, &[2])?, at(3)?) == (&[MSS_OPTION], 2) => {
                    self.rule.tests.push(Test::equals(Field::Protocol.bytes(0, 1), &[TCP], false));
                    self.write(register, &constant(&USUAL_MSS.to_be_bytes()))?;
                }
                (Some(register), 1, _) => self.write(register, &Field::Unknown("a TCP option").bytes(0, 4))?,
                (Some(register), _, 1) => self.write(register, &constant(&[0]))?,
                _ => self.rule.tests.push(Test::Constant(false)),
            },
            "xfrm" => self.rule.tests.push(Test::Constant(false)),
            "immediate" if at(1)? == VERDICT_REGISTER => self.rule.action = verdict(find(data, &[2])?)?,
            "immediate" => self.write(at(1)?, &constant(value(2)?))?,
            "bitwise" if at(6).unwrap_or_default() == 0 => {
                let operand = self.read(at(1)?, at(3)? as usize)?;
                self.write(at(2)?, &masked(operand, value(4)?, value(5)?))?;
            }
            "byteorder" => {
                let mut operand = self.read(at(1)?, at(4)? as usize)?;
                if cfg!(target_endian = "little") {
                    operand.chunks_mut(at(5)?.max(1) as usize).for_each(<[Byte]>::reverse);
                }
                self.write(at(2)?, &operand)?;
            }
            "cmp" => {
                let with = value(3)?;
                self.rule.tests.push(comparison(self.read(at(1)?, with.len())?, at(2)?, with)?);
            }
            "range" => {
                let operand = self.read(at(1)?, value(3)?.len())?;
                self.rule.tests.push(Test::between(operand, value(3)?, value(4)?, at(2)? != 0));
            }
            "limit" => self.add_limit(at(5)),
            "connlimit" => self.add_limit(at(2)),
            "quota" => self.add_limit(at(2)),
            // It records the client in a set, each of whose elements may have limits.
            "dynset" => {
                let listed = attributes_in(find(data, &[10]).unwrap_or_default()).map(|one| one.value().to_vec());
                for inner in find(data, &[7]).map(<[u8]>::to_vec).into_iter().chain(listed) {
                    let name = text(find(&inner, &[EXPRESSION_NAME])?);
                    self.add(&name, find(&inner, &[EXPRESSION_DATA]).unwrap_or_default())?;
                }
            }
            "notrack" => self.rule.untracks = true,
            "reject" => self.rule.action = Action::Deny,
            "nat" if at(1)? == 0 => self.rule.action = Action::Accept,
            "nat" | "redir" | "tproxy" | "fwd" => self.rule.action = Action::Redirect,
            "synproxy" => self.rule.action = Action::Accept,
            "match" | "target" => {
                let extension_name = text(find(data, &[1])?);
                let extension = Extension {
                    name: &extension_name,
                    revision: at(2)?,
                    info: find(data, &[3])?,
                    is_ipv6: self.is_ipv6,
                };
                if name == "match" { extension.add_match(&mut self.rule) } else { extension.add_target(&mut self.rule) }
            }
            _ => return None,
        }
        Some(())
    }

    /// Replaces a mark with what the rule has set it to so far.
    fn as_set(&self, operand: Operand) -> Operand {
        match (&self.rule.marks, operand[0].field) {
            (Some(marks), Field::Mark) => marks.packet.concat(),
            (Some(marks), Field::ConnectionMark) => marks.connection.concat(),
            _ => operand,
        }
    }

    fn add_limit(&mut self, flags: Option<u32>) {
        self.rule.tests.push(Test::Limit(flags.unwrap_or_default() & INVERTED == 0));
    }

    fn lookup(&mut self, data: &[u8], sets: &mut impl Sets) -> io::Result<bool> {
        let (key_len, elements) = sets.get(&text(find(data, &[1]).unwrap_or_default()))?;
        let Some(operand) = number(data, 2).and_then(|register| self.read(register, key_len)) else { return Ok(false) };
        let destination = number(data, 3);
        if destination == Some(VERDICT_REGISTER) {
            self.rule.action = Action::Dispatch(operand, elements);
            return Ok(true);
        }
        let is_inverted = number(data, 5).unwrap_or_default() & INVERTED != 0;
        self.rule.tests.push(Test::Within { operand, elements, is_inverted });
        Ok(destination.is_none_or(|register| self.write(register, &Field::Unknown("a map").bytes(0, 4)).is_some()))
    }

    fn read(&self, register: u32, len: usize) -> Option<Operand> {
        Some(self.registers.get(offset_of(register)?..)?.get(..len)?.to_vec())
    }

    /// The kernel fills the last word up with zeroes.
    fn write(&mut self, register: u32, value: &[Byte]) -> Option<()> {
        let padded = [value, &constant(&[0; 3])[..value.len().next_multiple_of(4) - value.len()]].concat();
        let place = self.registers.get_mut(offset_of(register)?..)?;
        place.iter_mut().zip(padded).for_each(|(place, byte)| *place = byte);
        Some(())
    }
}

/// The registers have two sets of numbers: as four of 16 bytes, and as sixteen words. The verdict comes first.
fn offset_of(register: u32) -> Option<usize> {
    match register as usize {
        long @ 1..=4 => Some(16 * long),
        word @ 8..=23 => Some(16 + 4 * (word - 8)),
        _ => None,
    }
}

fn comparison(operand: Operand, operation: u32, with: &[u8]) -> Option<Test> {
    let lowest = vec![0; with.len()];
    let highest = vec![u8::MAX; with.len()];
    Some(match operation {
        0 | 1 => Test::equals(operand, with, operation == 1),
        // Less, and at least.
        2 | 5 => Test::between(operand, with, &highest, operation == 2),
        // At most, and greater.
        3 | 4 => Test::between(operand, &lowest, with, operation == 4),
        _ => return None,
    })
}

fn header(base: u32) -> Field {
    match base {
        1 => Field::NetworkHeader,
        2 => Field::TransportHeader,
        _ => Field::Unknown("a field of the link layer or the payload"),
    }
}

fn meta(key: u32) -> Operand {
    match key {
        1 => Field::EtherType.bytes(0, 2),
        MARK => Field::Mark.bytes(0, 4),
        4 => Field::InterfaceIndex.bytes(0, 4),
        6 => Field::InterfaceName.bytes(0, NAME_BYTES),
        15 => Field::Family.bytes(0, 1),
        16 => Field::Protocol.bytes(0, 1),
        // The outgoing interface has no index and no name, the packet's type is "host", and IPsec has not seen it.
        5 | 19 | 25 => constant(&[0; 4]),
        7 => constant(&[0; NAME_BYTES as usize]),
        _ => Field::Unknown("`meta`").bytes(0, NAME_BYTES),
    }
}

fn connection(key: u32) -> Operand {
    match key {
        0 => Field::ConnectionState.bytes(0, 4),
        // A first packet has the original direction, and no status.
        1 | 2 => constant(&[0; 4]),
        MARK => Field::ConnectionMark.bytes(0, 4),
        _ => Field::Unknown("`ct` beyond the state").bytes(0, NAME_BYTES),
    }
}

/// The node's address is local, and a client has a unicast address with a route back.
fn route(result: u32, flags: u32) -> Operand {
    const ADDRESS_TYPE: u32 = 3;
    const INTERFACE_NAME: u32 = 2;
    const OF_SOURCE: u32 = 1;
    const PRESENCE: u32 = 1 << 5;
    match (result, flags & OF_SOURCE != 0) {
        (ADDRESS_TYPE, true) => constant(&1_u32.to_ne_bytes()),
        (ADDRESS_TYPE, false) => constant(&2_u32.to_ne_bytes()),
        (_, true) if flags & PRESENCE != 0 => constant(&[1]),
        (INTERFACE_NAME, true) => Field::InterfaceName.bytes(0, NAME_BYTES),
        (_, true) => Field::InterfaceIndex.bytes(0, 4),
        (_, false) => Field::Unknown("`fib daddr`").bytes(0, NAME_BYTES),
    }
}
