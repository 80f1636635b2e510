//! The shortcuts at slots' ports: frontends that lead a load balancer's connections to local instances instead of the
//! ingress, which listens there.
//!
//! The ingress is a backend too. It gets the new connections while the shortcut is paused, those that an instance
//! does not accept, and those of other clients than the balancer. A change of a shortcut takes a full compilation.

use super::{Compiler, be32, policy_flag, service_tag, vip_key};
use crate::indices::{BackendKey, RingMember, TableFull};
use crate::maglev::Member;
use crate::routes::FrontendSource;
use crate::snapshot::SlotShortcut;
use crate::tags::{KernelPort, Proto};
use abi::{Backend, Be16};
use model::{Balancing, InstanceNetwork};
use std::net::SocketAddrV4;

impl Compiler<'_> {
    pub(super) fn add_shortcut(&mut self, shortcut: &SlotShortcut) {
        // The name keeps the backends apart from the service's own, so that removing them ends only these connections.
        let name = format!("slot {}", shortcut.port);
        if let Err(full) = self.try_add_shortcut(&name, shortcut) {
            let kind = self.on_table_full(full);
            self.report(&shortcut.service, kind);
        }
        self.pending_keys.clear();
    }

    fn try_add_shortcut(&mut self, name: &str, shortcut: &SlotShortcut) -> Result<(), TableFull> {
        let Some(own) = self.snapshot.uplink.as_ref().and_then(|uplink| be32(uplink.address)) else { return Ok(()) };
        let at_ingress = SocketAddrV4::new(own.into(), shortcut.port);
        let ingress = self.add_slot_backend(name, at_ingress, abi::BACKEND_HOST)?;

        let mut members = Vec::new();
        for instance in &shortcut.instances {
            let location = if instance.network == InstanceNetwork::Host { abi::BACKEND_HOST } else { 0 };
            let state = if instance.takes_connections { 0 } else { abi::BACKEND_DRAINING };
            let member = self.add_slot_backend(name, instance.address, location | state)?;
            members.extend(instance.takes_connections.then_some(member));
        }
        if members.is_empty() {
            members.push(ingress);
        }
        members.sort();

        let frontend_key = vip_key(own, KernelPort { port: shortcut.port, proto: Proto::Tcp });
        let settings = Balancing { allow: shortcut.clients.clone(), ..Balancing::default() };
        let flags = abi::VIP_NODE_ADDR | abi::VIP_HOST_LISTENER | abi::VIP_ONLY_IPV4 | abi::VIP_REDISPATCH;
        let flags = flags | policy_flag(&settings);
        let frontend = self.add_frontend(name, frontend_key, flags, members, FrontendSource::KernelPort)?;
        self.add_policy(name, frontend_key, frontend.ring, &settings);
        self.image.policies.entry(frontend.ring).or_default().flags |=
            abi::POLICY_OTHERS_TO_SPARE | ingress.id << abi::POLICY_SPARE_SHIFT;
        Ok(())
    }

    fn add_slot_backend(&mut self, name: &str, address: SocketAddrV4, flags: u8) -> Result<RingMember, TableFull> {
        let service = service_tag(name);
        let key = BackendKey {
            addr: (*address.ip()).into(),
            port: Be16::new(address.port()),
            proto: abi::PROTO_TCP,
            service,
        };
        let id = self.assigner.backend(key)?;
        let flags = flags | abi::BACKEND_LOCAL;
        let backend =
            Backend { addr: key.addr, port: key.port, proto: key.proto, flags, node: abi::NODE_SELF, service };
        self.image.backends.insert(id, backend);
        Ok(RingMember { member: Member { key: key.member_key(), weight: 1 }, id })
    }
}
