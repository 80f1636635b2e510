//! The settings that the data path's programs get as constants. The verifier skips the code that they switch off.

use crate::{Config, Counting, DnsListener, Features, WireguardInterfaces, netdev::nic, sys};

pub(crate) struct Constants {
    pub features: Features,
    pub events_enabled: bool,
    pub snat_port_min: u16,
    pub counting: Counting,
    pub dns: Option<DnsListener>,
    pub wireguard: Option<WireguardInterfaces>,
    pub has_port_interfaces: bool,
    pub has_bridge: bool,
}

impl Constants {
    pub fn of(config: &Config, events_enabled: bool) -> Self {
        let Config { features, snat_port_min, counting, dns, wireguard, .. } = *config;
        let has_port_interfaces = !config.interfaces.with_ports.is_empty();
        let mut receiving = config.uplink.iter().chain(config.interfaces.with_ports.keys());
        let has_bridge = receiving.any(|name| nic::is_bridge(name));
        Self { features, events_enabled, snat_port_min, counting, dns, wireguard, has_port_interfaces, has_bridge }
    }

    /// By their names in the object. Those that are left out keep the object's value.
    pub fn values(&self) -> Vec<(&'static str, u32)> {
        let mut values = vec![
            ("HAS_MULTI_BUFFER", self.features.multi_buffer.into()),
            ("HAS_SET_RETVAL", self.features.set_retval.into()),
            ("UNIT_BITS", abi::Stamp::bits(sys::jiffy())),
            ("EVENTS_ENABLED", self.events_enabled.into()),
            ("SNAT_PORT_MIN", self.snat_port_min.into()),
            ("COUNTING", self.counting as u32),
            ("HAS_PORT_INTERFACES", self.has_port_interfaces.into()),
            ("HAS_BRIDGE", self.has_bridge.into()),
        ];
        if let Some(dns) = self.dns {
            values.push(("DNS_LISTEN_ADDR", dns.address.ip().to_bits()));
            values.push(("DNS_LISTEN_PORT", dns.address.port().into()));
            values.push(("DNS_RATE_LIMIT", dns.rate_limit));
        }
        if let Some(wireguard) = self.wireguard {
            values.push(("WIREGUARD_DEVICE", wireguard.device));
            values.push(("WIREGUARD_TC_END", wireguard.tc_end));
            values.push(("WIREGUARD_XDP_END", wireguard.xdp_end));
        }
        values
    }
}
