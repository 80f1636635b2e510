//! Attaches a container in the default network mode to the overlay.

use super::background::Outbox;
use super::network::{RETRY, network_request};
use crate::AllocContext;
use crate::state_machine::Event;
use agent_core::datapath::{NetError, NetworkRequest, TaskContainer};
use drivers::{ContainerNetwork, TaskSpec};
use model::{AllocatedPort, Allocation, NetworkMode, Service};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long to wait for an address. The node's next block may be on its way.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the container's network or finds it again, reports its address, and tells the service mesh. `None` if the task
/// gets no network of its own. `recorded` is the address that it had.
pub async fn attach(
    context: &AllocContext,
    alloc: &Allocation,
    spec: &TaskSpec,
    recorded: Option<Ipv4Addr>,
    outbox: &Outbox,
) -> Result<Option<ContainerNetwork>, NetError> {
    let Some(ports) = host_ports(alloc, spec) else { return Ok(None) };
    let task = &spec.task;
    let serves_every_port = alloc.services_in(Some(task)).any(Service::has_every_port);
    let has_ipv6 = alloc.container_has_ipv6(task);
    let request = NetworkRequest {
        container: Some(TaskContainer { alloc_id: alloc.id, task: task.clone(), serves_every_port, has_ipv6 }),
        ports,
        guards: alloc.port_guards(Some(task)),
        ..network_request(alloc, recorded.map(IpAddr::V4))
    };

    let started = Instant::now();
    let network = loop {
        match context.data_path.create_network(alloc.network_id(task), request.clone()).await {
            // After a reboot the node has its block only from a server. That is no failure of the task.
            Err(NetError::NoAddressBlock) if recorded.is_some() => sleep(RETRY).await,
            Err(NetError::NoAddressBlock | NetError::AddressesExhausted) if started.elapsed() < ADDRESS_TIMEOUT => {
                sleep(RETRY).await;
            }
            created => break created?,
        }
    };
    let (Some(netns), Some(IpAddr::V4(address)), Some(gateway)) = (&network.netns, network.address, network.resolver)
    else {
        return Err(NetError::NoAddressBlock);
    };

    outbox.send_event(Event::Attached { task: task.clone(), address }).await;
    context.service_mesh.announce_container(alloc.id, task, &network).await;
    Ok(Some(ContainerNetwork { netns: netns.clone(), address: address.into(), gateway }))
}

/// The ports that the container publishes, except those that lead to another network of the allocation.
fn host_ports(alloc: &Allocation, spec: &TaskSpec) -> Option<Vec<AllocatedPort>> {
    let published = spec.container_ports.as_ref()?;
    let group = alloc.task_group()?;
    let mut ports = Vec::new();
    for port in alloc.ports.iter().filter(|_| group.network_mode() != NetworkMode::Bridge) {
        let is_at_address = |address: &str| port.address.is_none_or(|own| own.to_string() == address);
        let found = published.iter().find(|one| one.host_port == port.host_port && is_at_address(&one.address));
        if let Some(found) = found
            && group.container_at_port(&port.label).is_none_or(|owner| owner.name == spec.task)
        {
            // As in Nomad, the port is open at one address of the node.
            ports.push(AllocatedPort { address: found.address.parse().ok(), ..port.clone() });
        }
    }
    Some(ports)
}
