//! Arithmetic with address ranges such as `10.0.0.0/8`.

use crate::eval::Value;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) fn apply(name: &str, args: &[Value]) -> Option<Value> {
    match (name, args) {
        ("cidrhost", [net, number]) => Some(Value::Text(host(&parse_cidr(net)?, integer(number)?)?.to_string())),
        ("cidrnetmask", [net]) => match parse_cidr(net)? {
            IpNet::V4(net) => Some(Value::Text(net.netmask().to_string())),
            IpNet::V6(_) => None,
        },
        ("cidrsubnet", [net, bits, number]) => {
            let net = parse_cidr(net)?;
            let number = u128::try_from(integer(number)?).ok()?;
            let bits = u8::try_from(integer(bits)?).ok()?;
            let last = 1_u128.checked_shl(bits.into()).map_or(u128::MAX, |count| count - 1);
            let length = net.prefix_len().checked_add(bits).filter(|_| number <= last)?;
            subnet(&net, length, number.checked_mul(size(&net, length)?)?)
        }
        ("cidrsubnets", [net, bits @ ..]) => {
            let net = parse_cidr(net)?;
            let mut next = 0_u128;
            let mut parts = Vec::new();
            for bits in bits {
                let length = net.prefix_len().checked_add(u8::try_from(integer(bits)?).ok()?)?;
                let size = size(&net, length)?;
                // A range begins at a multiple of its size.
                let start = next.div_ceil(size).checked_mul(size)?;
                parts.push(subnet(&net, length, start)?);
                next = start.checked_add(size)?;
            }
            Some(Value::List(parts))
        }
        _ => None,
    }
}

fn parse_cidr(value: &Value) -> Option<IpNet> {
    value.text()?.parse().ok().map(|net: IpNet| net.trunc())
}

fn integer(value: &Value) -> Option<i128> {
    value.number().filter(|number| number.fract() == 0.0).map(|number| number as i128)
}

/// The number of addresses in a range of this length, which must be a valid one for the family. A whole IPv6
/// space, whose size is no `u128`, has no parts.
fn size(net: &IpNet, length: u8) -> Option<u128> {
    1_u128.checked_shl(net.max_prefix_len().checked_sub(length)?.into())
}

/// The address `offset` places after the range's first; `None` beyond its last.
fn address_at(net: &IpNet, offset: u128) -> Option<IpAddr> {
    let first = match net.network() {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => u128::from(address),
    };
    let number = first.checked_add(offset)?;
    let address = match net {
        IpNet::V4(_) => IpAddr::V4(Ipv4Addr::from(u32::try_from(number).ok()?)),
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::from(number)),
    };
    net.contains(&address).then_some(address)
}

/// Negative numbers count from the range's end.
fn host(net: &IpNet, number: i128) -> Option<IpAddr> {
    match u128::try_from(number) {
        Ok(offset) => address_at(net, offset),
        Err(_) => address_at(net, size(net, net.prefix_len())?.checked_sub(number.unsigned_abs())?),
    }
}

fn subnet(net: &IpNet, length: u8, offset: u128) -> Option<Value> {
    IpNet::new(address_at(net, offset)?, length).ok().map(|part| Value::Text(part.to_string()))
}
