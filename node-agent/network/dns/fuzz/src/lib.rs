//! The fuzz target for the resolver's fast path. That of the kernel is in `ebpf/packet/fuzz`.

use dns::{ConsulFallback, PrebuiltAnswers, Transport, Zone, respond};
use hickory_proto::op::Message;
use model::{Instance, RoutedService, RoutingSnapshot};
use std::sync::{Arc, LazyLock};

static ZONE: LazyLock<Arc<Zone>> = LazyLock::new(|| {
    let instance = Instance { service: "web".to_owned(), tags: vec!["blue".to_owned()], ..fixtures::instance() };
    let service = RoutedService {
        name: "web".to_owned(),
        vip: [10, 43, 0, 1].into(),
        ports: Default::default(),
        scaling: Default::default(),
        held: Default::default(),
        instances: [Arc::new(instance)].into_iter().collect(),
    };
    let services = [(service.name.clone(), Arc::new(service))].into_iter().collect();
    let routing = RoutingSnapshot { services, ..RoutingSnapshot::default() };
    Arc::new(Zone::from_routing(&routing, "cluster", "dc1").expect("the domain is valid"))
});

/// The fast path leaves a datagram to the general one, or answers as that would; also when the answer is cached.
pub fn dns_query(request: &[u8]) {
    let general = respond(request, &ZONE, Transport::Udp, 1);
    let mut answers = PrebuiltAnswers::new(1);
    for _ in 0..2 {
        let mut fast = Vec::new();
        if !answers.respond(request, &ZONE, ConsulFallback::Off, &mut fast) {
            assert!(fast.is_empty());
            continue;
        }
        let general = general.as_ref().expect("the general path answers what the fast one does");
        let [fast, general] = [&fast, general].map(|bytes| Message::from_vec(bytes).expect("an answer decodes"));
        assert_eq!(fast, general);
    }
}
