//! Validation of the addresses, tags and meta of a job's services.

use model::interpolation::has_references;
use model::service::validation::SERVICE_BYTES_MAX;
use model::validation::{Rule, invalid, is_host_name};
use model::{AddressMode, Service, TaggedAddress, ValidationError};
use std::net::IpAddr;

/// Enough for a service address that consists of a few references.
const ADDRESS_BYTES_MAX: usize = 256;

/// Interprets a service's `address` together with its `address_mode`. Returns the effective mode, and the address to
/// advertise if there is one.
pub fn service_address(text: &str, mode: AddressMode) -> Result<(AddressMode, Option<String>), ValidationError> {
    match text {
        // The node's own address needs no interpolation.
        "${attr.unique.network.ip-address}" => Ok((AddressMode::Host, None)),
        _ if mode != AddressMode::Auto => invalid(format!(
            "`address` requires address_mode = \"auto\", not \"{}\"; remove one of the two",
            mode.as_str()
        )),
        _ if has_references(text) && text.len() <= ADDRESS_BYTES_MAX
            || text.parse::<IpAddr>().is_ok()
            || is_host_name(text) =>
        {
            Ok((mode, Some(text.to_owned())))
        }
        _ => invalid(format!(
            "invalid address `{text}`: expected an IP address, a host name, or a reference such as \
             `${{attr.unique.platform.aws.public-ipv4}}`"
        )),
    }
}

/// Limits the size of a service's tags and meta, including those for canaries, as every instance stores them, and
/// validates its tagged addresses.
pub fn service_tags_and_meta(service: &Service) -> Rule {
    let is_address = |text: &str| has_references(text) || TaggedAddress::parse(text, 0).is_some();
    if let Some((name, text)) = service.tagged_addresses.iter().find(|(_, text)| !is_address(text)) {
        return invalid(format!(
            "tagged_addresses: invalid address `{text}` for `{name}`: expected an IP address or a reference, with an \
             optional port"
        ));
    }
    let pairs = [&service.meta, &service.canary_meta, &service.tagged_addresses].into_iter().flatten();
    let meta = pairs.flat_map(|(key, value)| [key, value]);
    let bytes: usize =
        service.tags.iter().chain(service.canary_tags.iter().flatten()).chain(meta).map(String::len).sum();
    match bytes {
        ..=SERVICE_BYTES_MAX => Ok(()),
        _ => invalid(format!("tags and meta have {bytes} bytes; the limit is {SERVICE_BYTES_MAX}")),
    }
}
