//! What servers derive from jobs that leave names, ports and addresses to their allocations.

use super::*;

fn running_with(change: impl FnOnce(&mut Job)) -> Log {
    let mut web = job("web", 1);
    change(&mut web);
    cluster_state::features::adapt_job(&mut web, model::ServiceProvider::Nomad);
    Log::running_job(web)
}

#[test]
fn a_service_that_each_allocation_names_gets_its_own_vip() {
    let log =
        running_with(|web| web.groups[0].services[0].name = "db-${NOMAD_ALLOC_INDEX}-${node.unique.name}".to_owned());
    let names: Vec<_> = log.state.services().instances().map(|instance| instance.service.as_str()).collect();
    assert_eq!(names, ["db-0-n1"]);
    assert!(log.state.services().vip("db-0-n1").is_some());
    assert_eq!(log.state.routing().services.len(), 1, "the name with its references is not a service");
    assert_eq!(Catalog::from_image(log.state.image()).services().vip("db-0-n1"), log.state.services().vip("db-0-n1"));
}

#[test]
fn a_name_that_does_not_resolve_on_the_node_registers_nothing() {
    let log = running_with(|web| web.groups[0].services[0].name = "db-${meta.missing}".to_owned());
    assert_eq!(log.state.services().instances().count(), 0);
}

#[test]
fn a_service_on_the_nodes_network_may_name_a_port_by_its_number() {
    let log = running_with(|web| {
        web.groups[0].network = None;
        web.groups[0].services[0].port_label = Some("5432".to_owned());
    });
    let instance = log.state.services().instances().next().expect("runs");
    assert_eq!((instance.port, instance.vip_port, instance.advertised_addr().port()), (5432, Some(5432), 5432));
}

#[test]
fn a_service_may_be_advertised_at_a_host_name() {
    let log =
        running_with(|web| web.groups[0].services[0].address = Some("${node.unique.name}.example.com".to_owned()));
    assert_eq!(log.state.services().instances().next().expect("runs").advertised_text(), "n1.example.com");
}

#[test]
fn references_in_meta_are_resolved_only_in_jobs_that_were_submitted_with_that_meaning() {
    let tag = |interpolates_fully| {
        let mut web = job("web", 1);
        web.meta.insert("host".to_owned(), "${node.unique.name}".to_owned());
        web.groups[0].services[0].tags = vec!["${NOMAD_META_host}".to_owned()];
        web.interpolates_fully = interpolates_fully;
        let log = Log::running_job(web);
        let instance = log.state.services().instances().next().expect("runs");
        instance.tags[0].clone()
    };
    assert_eq!([false, true].map(tag), ["${node.unique.name}", "n1"]);
}

#[test]
fn of_a_periodic_and_parameterized_job_only_the_dispatches_are_launched() {
    let mut log = Log::ready();
    let schedule = periodic("etl").periodic;
    log.register(Job { periodic: schedule.clone(), ..parameterized("etl") });
    assert_eq!(log.state.jobs().periodic().count(), 0);
    let child = Box::new(Job { periodic: schedule, ..child_of("etl", "etl/1", "") });
    let dispatch = Command::DispatchJob { child, eval: log.new_eval("etl/1") };
    log.must(dispatch);
    assert_eq!(log.state.jobs().periodic().map(|(job, _)| job.id.name()).collect::<Vec<_>>(), ["etl/1"]);
    assert_eq!(log.state.evals().iter().count(), 0, "a dispatch runs on the schedule, not at once");
}
