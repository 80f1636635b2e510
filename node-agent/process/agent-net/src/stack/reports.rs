//! Serves the stack's read-only commands: the route report, flows and event subscriptions.

use super::super::Reply;
use super::super::maps::usage;
use super::super::report::routes::{self, Counters, mode_name, report, unknown_pins};
use super::super::report::socket_lb::SocketLister;
use super::super::report::{flows, socket_lb};
use super::{Stack, send_reply};
use agent_core::datapath::NetError;
use agent_core::util::clock::now;
use nomad_api::routes::{EventQuery, FlowQuery, FlowReport, PortKind, RouteEvent, RoutePort, RouteReport};
use std::collections::BTreeSet;
use std::path::PathBuf;
use tokio::sync::mpsc;
use usertext::one_line;

impl Stack {
    /// Reads the counters before the sockets, so that no connection is counted twice. The sockets are read on another
    /// thread, because there may be very many.
    pub(super) fn on_report(&mut self, reply: Reply<RouteReport>) {
        let read = self.report(None).and_then(|report| Ok((report, self.socket_lister()?)));
        let (mut report, lister) = match read {
            Ok(read) => read,
            Err(error) => return send_reply(reply, Err(error)),
        };
        let ids = self.publisher.compilation().map(routes::backend_ids).unwrap_or_default();
        let traffic = self.traffic.clone();
        tokio::task::spawn_blocking(move || {
            traffic.lock().add_open_sockets(&mut report, &ids, &lister);
            send_reply(reply, Ok(report));
        });
    }

    fn socket_lister(&self) -> Result<SocketLister, NetError> {
        Ok(SocketLister {
            sockets: self.datapath.socket_lb_connections()?,
            namespaces: self.namespaces().map(PathBuf::from).collect(),
        })
    }

    /// `adopted` is used while nothing has been compiled.
    pub(super) fn report(&mut self, adopted: Option<&dataplane::Compilation>) -> Result<RouteReport, NetError> {
        self.publish_changes();
        let mut drops = self.datapath.drop_counters()?;
        drops.insert(bpf_loader::Reason::MasqueradeExhausted, self.masquerade.exhausted());
        let resets = |frontend| self.datapath.resets_of(frontend).unwrap_or_default();
        let counters = Counters {
            backends: self.datapath.backend_counters()?,
            resets: &resets,
            backend_resets: self.datapath.backend_resets(),
            drops,
        };
        let generation = self.routing_of_servers().map_or(0, |routing| routing.generation.0);
        let tables = self.tables()?;
        let notices = self.notices(&tables);
        let compilation = self.publisher.compilation().or(adopted);
        let mut report = report(&self.config.node_name, generation, compilation, &counters, tables);
        self.uplink.add_tx_errors(&mut report);
        report.ports = self.port_table();
        let is_doubtful =
            |port: &&RoutePort| port.kind == PortKind::KernelPort && port.is_filtered && !port.caveat.is_empty();
        let doubts =
            report.ports.iter().filter(is_doubtful).map(|port| format!("kernel port {}: {}", port.port, port.caveat));
        report.notices = notices.into_iter().chain(doubts.collect::<BTreeSet<_>>()).collect();
        report.uplink_mode = mode_name(self.datapath.uplink_mode()).to_owned();
        report.uplink_mode_reason = self.interfaces.wanted().1;
        report.masquerade = self.masquerade.description().to_owned();
        self.sites.add_to_report(&mut report);
        Ok(report)
    }

    /// Messages for the operator.
    fn notices(&self, tables: &usage::Tables) -> Vec<String> {
        let unknown = unknown_pins(&self.datapath.unknown_pins());
        let notices = self.firewall.notices().into_iter().chain(self.plain_routes.notices().iter().cloned());
        let notices = notices
            .chain(self.egress_problem.notice())
            .chain(self.published.problem.notice())
            .chain(self.wireguard.notices());
        let notices = notices.chain(self.masquerade.notices()).chain(bpf_loader::load_failures());
        let notices = notices
            .chain(usage::notices(tables).into_values())
            .chain(self.interface_notices())
            .chain(self.access.notices())
            .chain(self.ports.notice());
        let notices = notices.chain(self.repair.notices()).chain(self.config.repairs.notices());
        notices.chain(self.uplink.notices()).chain(self.source_check.notices()).chain(unknown).collect()
    }

    pub(super) fn tables(&self) -> Result<usage::Tables, NetError> {
        let flows = self.datapath.flow_pressure()?;
        let choices = self.datapath.backend_cache_pressure()?;
        let external = self.datapath.snat_pressure()?;
        let affinities = self.datapath.affinity_pressure()?;
        let usage = usage::KernelUsage {
            flows,
            choices,
            external_ports: external,
            affinities,
            masquerade: self.masquerade.pressure(),
            names: self.datapath.dns_table_usage(),
        };
        Ok(usage::tables(self.publisher.image(), &usage))
    }

    pub(super) fn on_flows(&self, query: FlowQuery, reply: Reply<FlowReport>) {
        let read = self.flows(&query).and_then(|report| Ok((report, self.socket_lister()?)));
        let (mut report, lister) = match read {
            Ok(read) => read,
            Err(error) => return send_reply(reply, Err(error)),
        };
        let surrogates = flows::surrogates(self.publisher.image());
        tokio::task::spawn_blocking(move || {
            socket_lb::add_flows(&mut report, &query, &surrogates, &lister);
            send_reply(reply, Ok(report));
        });
    }

    fn flows(&self, query: &FlowQuery) -> Result<FlowReport, NetError> {
        let table = self.datapath.flows()?;
        let clients = self.datapath.clients_ipv6(&table, query.client, self.namespaces())?;
        let surrogates = &flows::surrogates(self.publisher.image());
        let names = flows::AddressContext { node_address: self.config.address, clients, surrogates };
        Ok(flows::report(&self.config.node_name, &names, query, &table))
    }

    pub(super) fn subscribe(&mut self, query: EventQuery) -> Result<mpsc::Receiver<RouteEvent>, NetError> {
        let events = self.subscribers.add(query)?;
        self.datapath.set_event_filter(self.subscribers.filter().as_ref())?;
        Ok(events)
    }

    pub(super) fn dispatch_events(&mut self) {
        let events = self.datapath.take_events();
        let image = self.publisher.image();
        let compilation = self.publisher.compilation();
        self.subscribers.dispatch(&events, now().0 / 1_000_000, image, compilation);
        if self.subscribers.remove_closed()
            && let Err(error) = self.datapath.set_event_filter(self.subscribers.filter().as_ref())
        {
            tracing::warn!(error = one_line(&error), "failed to update the event filter after a subscriber left");
        }
    }
}
