//! Tests how the maps of an earlier agent are listed.

use super::*;

#[test]
fn the_kernel_decides_what_is_listed_and_an_older_routing_only_names_it() {
    let mut services = web();
    Arc::make_mut(&mut services[0].instances[0]).tags.push(KERNEL_PORT_TAG.to_owned());
    Arc::make_mut(&mut services[0].instances[1]).draining = true;
    let newest = snapshot(services);
    let compiled = fresh(&newest);
    let adopted = |names| Compilation::adopted(Indices::adopt(compiled.image().clone(), NOW), names).services.remove(0);

    let listed = adopted(&newest.routing);
    assert_eq!(
        (&listed.frontends, &listed.backends),
        (&compiled.services[0].frontends, &compiled.services[0].backends)
    );

    let older = snapshot(vec![service("web", 1, vec![instance("web", 1, 2), instance("web", 2, 9)])]);
    let listed = adopted(&older.routing);
    let nodes: Vec<&str> = listed.backends.iter().map(|backend| backend.node.as_str()).collect();
    assert_eq!((listed.name.as_str(), nodes), ("web", vec!["n1", "<unknown>", "<unknown>"]));

    let nothing = RoutingSnapshot::default();
    let listed = adopted(&nothing);
    assert_eq!((listed.vip, listed.frontends.len(), listed.backends.len()), (compiled.services[0].vip, 2, 3));
}
