//! What a project becomes, and what is refused.

use crate::Memory;
use compose::{Kind, NextStep, Options, Plan, Progress, ServiceState, Settings};
use std::time::Duration;

fn plan(text: &str) -> Result<Plan, String> {
    let options = Options { working_directory: "/shop".into(), ..Options::default() };
    let files = Memory::new(&options.working_directory, text);
    let project = compose::load(&options, &files).map_err(|problem| problem.to_string())?;
    let settings = Settings { salt: Some("salt".to_owned()), ..Settings::default() };
    compose::translate(&project, &files, &settings).map_err(|problems| problems.to_string())
}

/// The setting is in line 4.
fn service(setting: &str) -> Result<Plan, String> {
    plan(&format!("services:\n  web:\n    image: a\n    {setting}"))
}

#[test]
fn each_setting_reaches_the_job() {
    for (setting, expected) in [
        ("", "memory_max = -1"),
        ("ports: ['80/udp']", r#"port "port_80_udp_only""#),
        ("ports: ['80', '80/udp']", r#"port "port_80""#),
        ("", r#"order = "start-first""#),
        ("", r#"attempts = 0 interval = "86400s" mode = "fail""#),
        ("restart: always", r#"mode = "delay""#),
        ("restart: on-failure:3", r#"type = "batch""#),
        ("mem_limit: 1.5GB", "memory = 64 memory_max = 1536"),
        ("deploy: {resources: {limits: {cpus: '0.5', pids: 9}}}", "cpu_limit_percent = 50 pids_limit = 9"),
        ("deploy: {mode: global}", r#"type = "system""#),
        ("deploy: {replicas: 3, update_config: {parallelism: 0, delay: 5s}}", r#"min_healthy_time = "5s""#),
        ("deploy: {placement: {constraints: [node.labels.a != b], max_replicas_per_node: 1}}", "${meta.a}"),
        ("ports: ['127.0.0.1:1:2']", r#""mesh.allow" = "127.0.0.1""#),
        ("ports: ['53:53', '53:53/udp', 80]", "urlprefix-:53 proto=udp"),
        ("networks: {default: {aliases: [My_API]}}", r#"name = "my-api""#),
        ("network_mode: host", r#"network_mode = "host""#),
        ("entrypoint: []", r#"entrypoint = [""]"#),
        ("stop_signal: quit", "SIGQUIT"),
        ("pre_stop: [{command: [a, b]}]", r#"pre_stop { command = "a" args = ["b"] }"#),
        ("tmpfs: /run:size=1k,mode=700", "size = 1024 mode = 448"),
        ("ulimits: {memlock: -1}", r#""memlock" = "-1:-1""#),
        ("logging: {options: {max-size: 5m}}", r#""max-size" = "5m""#),
        ("devices: [/dev/net/tun]", r#"container_path = "/dev/net/tun""#),
        ("volumes: [/data]", r#"fill_volume { target = "/data" }"#),
        ("volumes: ['/srv:/data']", "driver.docker.volumes.enabled"),
        ("x-meshctl: {port: 80, routes: [example.com]}", "urlprefix-example.com/"),
        ("x-meshctl: {port: 80, routes: [':81 proto=tcp']}", "urlprefix-:81 proto=tcp"),
        ("x-meshctl: {scaling: {max: 4, cpu_percent: 70}}", "min = 1 max = 4 auto { cpu_percent = 70 }"),
    ] {
        let file = &service(setting).expect(setting).services[0].job_file;
        assert!(file.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected), "{setting}\n{file}");
    }
}

#[test]
fn what_cannot_work_is_refused_with_its_line() {
    for (setting, expected) in [
        ("enviroment: {}", "did you mean `environment`"),
        ("healthcheck: {tests: a}", "did you mean `test`"),
        ("healthcheck: a", "expected a mapping"),
        ("image: b", "already defined in line 3"),
        ("user: ${A:?ask}", "A has no value: ask"),
        ("user: ${A", "invalid interpolation"),
        ("extends: web", "refers to itself"),
        ("env_file: a.env", "failed to read /shop/a.env"),
        ("depends_on: [db]", "unknown service `db`"),
        ("volumes: ['data:/data']", "not in the file's `volumes`"),
        ("volumes: ['/var/run/docker.sock:/a']", "no engine"),
        ("network_mode: service:vpn", "bridge, host or none"),
        ("ports: ['127.0.0.1:80:80', '80:80']", "already publishes port 80"),
        ("ports: ['127.0.0.1::80']", "needs a fixed number"),
        ("ports: ['1-65535:1-65535']", "128 ports"),
        ("x-meshctl: {backup: {pause: true}}", "must write to a volume"),
    ] {
        let error = service(setting).expect_err(setting);
        assert!(error.starts_with("compose.yaml:4: ") && error.contains(expected), "{setting}: {error}");
    }
}

#[test]
fn values_of_env_files_are_only_in_variables_and_change_the_job() {
    let settings =
        ["environment: [A]", "env_file: .env", "command: a -p$A", "healthcheck: {test: a $A}", "labels: [b=$A]"];
    for setting in settings {
        let [old, new] = ["s3cret", "other"].map(|value| service(&format!("{setting}\n=== .env\nA={value}")).unwrap());
        assert!(!old.services[0].job_file.contains("s3cret"), "{setting}");
        assert!(format!("{:?}", old.services[0].variables).contains("s3cret"), "{setting}");
        assert_ne!(old.services[0].job, new.services[0].job);
    }
}

#[test]
fn whatever_is_written_is_a_volume_on_the_node_of_its_other_users() {
    let plan = plan(
        "services:
          a: {image: a, volumes: ['one:/1', './conf:/conf:ro']}
          b: {image: a, volumes: ['./data:/2:ro']}
          c: {image: a, volumes: ['one:/1', './data:/2']}
          d: {image: a, volumes: ['two:/1'], x-meshctl: {backup: {before: [sync], keep_last: 2}}}
volumes: {one: {}, two: {name: own}}\n=== conf/a\n1\n=== data/a\n2",
    );
    let Plan { volumes, services, .. } = plan.unwrap();
    let names: Vec<Vec<_>> = volumes.iter().map(|group| group.iter().map(|volume| &volume.name).collect()).collect();
    assert_eq!(names, [vec!["shop_data-c2bbd0", "shop_one"], vec!["own"]]);
    assert!(volumes[1][0].file.as_ref().unwrap().contains("keep_last = 2"));
    let starts_first: Vec<_> = services.iter().map(|service| service.job_file.contains("start-first")).collect();
    assert_eq!(starts_first, [false, true, false, false]);
}

#[test]
fn services_follow_their_dependencies_and_lost_separation_is_said() {
    let text = "networks: {back: {}}\nservices:
          a: {image: a, depends_on: {b: {condition: service_completed_successfully}}}
          b: {image: a, networks: [back], links: []}";
    let Plan { services, warnings, .. } = plan(text).unwrap();
    let order: Vec<_> = services.iter().map(|service| (service.name.as_str(), service.kind)).collect();
    assert_eq!(order, [("b", Kind::OneShot), ("a", Kind::Replicated)]);
    assert!(warnings.first().unwrap().message.contains("`a` can reach `b`"));
    assert!(plan(&text.replace("[]", "[a]")).unwrap_err().contains("circle"));
}

#[test]
fn files_that_expand_without_end_are_refused() {
    let anchors: String = (1..40).map(|level| format!("x-{level}: &a{level} [*a{0}, *a{0}]\n", level - 1)).collect();
    assert!(plan(&format!("x-0: &a0 a\n{anchors}")).unwrap_err().contains("16 MiB"));
    assert!(service(&format!("\n=== .env\nA=a\n{}", "A=$A$A\n".repeat(60))).unwrap_err().contains("16 MiB"));
    assert!(plan("include: [compose.yaml]").unwrap_err().contains("refers to itself"));
}

#[test]
fn a_service_starts_when_its_dependency_allows_it() {
    use NextStep::{Restart, Submit, Wait};
    for (settings, progress, seconds, expected) in [
        ("condition: service_started", Progress::Running, 1, Wait),
        ("condition: service_started", Progress::Running, 5, Submit),
        ("condition: service_healthy", Progress::Running, 60, Wait),
        ("condition: service_healthy", Progress::Ready, 0, Submit),
        ("condition: service_healthy", Progress::Failed, 0, Wait),
        ("condition: service_healthy, required: false", Progress::Failed, 0, Submit),
        ("condition: service_healthy, restart: true", Progress::Ready, 0, Restart),
        ("condition: service_completed_successfully", Progress::Completed, 0, Submit),
    ] {
        let plan = service(&format!("depends_on: {{db: {{{settings}}}}}\n  db:\n    image: b")).unwrap();
        let web = ServiceState { progress: Progress::Waiting, age: Duration::ZERO, is_changed: false };
        let db = ServiceState { progress, age: Duration::from_secs(seconds), is_changed: true };
        assert_eq!(plan.services[1].next_step(web, |_| Some(db)), expected, "{settings}, {progress:?}");
        assert_eq!(plan.ranks(), [("db".to_owned(), 0), ("web".to_owned(), 1)].into());
        assert_eq!(["db", "web"].map(|name| plan.with_dependencies(&[name.to_owned()]).len()), [1, 2]);
    }
}

#[test]
fn a_name_admits_its_own_networks_and_a_published_port_everybody() {
    let text = "networks: {back: {}, shared: {external: true}}\nservices:
          a: {image: a, networks: [back, default], ports: ['1:2', '127.0.0.1:3:4']}
          b: {image: a, networks: [shared]}
          c: {image: a, network_mode: host}";
    let plan = plan(text).unwrap();
    let intentions = plan.services.iter().flat_map(|service| &service.intentions);
    let shown = intentions.map(|one| {
        let source = one.source.as_deref().unwrap_or("*").trim_start_matches("compose-network-");
        format!("{source}{}{}", if one.allows { ">" } else { "|" }, one.destination)
    });
    assert_eq!(shown.collect::<Vec<_>>().join(" "), "*>a-1 back>a-3 default>a-3 *|a-3 back>a default>a *|a *>b");
}

#[test]
fn a_service_that_has_only_internal_networks_reaches_only_their_members() {
    let text = "networks: {front: {}, back: {internal: true}}\nservices:
          db: {image: a, networks: [back]}
          proxy: {image: a, networks: [front]}
          web: {image: a, networks: {front: {}, back: {aliases: [my_app]}}}";
    let plan = plan(text).unwrap();
    let limited: Vec<_> = plan.services.iter().filter(|service| service.job_file.contains("mesh.egress")).collect();
    assert!(limited.len() == 1 && limited[0].name == "db");
    assert!(limited[0].job_file.contains(r#"= "db, my-app, web""#), "{}", limited[0].job_file);
}

#[test]
fn only_services_that_share_a_network_may_share_a_name() {
    let text = "networks: {live: {}, test: {}}\nservices:
          a: {image: a, networks: {live: {aliases: [db]}}}
          b: {image: a, networks: {test: {aliases: [db]}}}";
    assert!(plan(text).err().unwrap().contains("`a` is also called `db`"));
    assert!(plan(&text.replace("{test: {aliases", "{live: {aliases")).is_ok());
}

#[test]
fn services_keep_the_images_that_they_run_until_their_tag_is_pulled() {
    let Plan { services, .. } = plan("services: {a: {image: x}, b: {image: x}}").unwrap();
    let mut images = compose::ChosenImages::default();
    images.adopt(&services[0], "old".to_owned());
    images.adopt(&services[1], "newer".to_owned());
    assert_eq!(["a", "b", "c"].map(|name| images.of(name, "x").unwrap().clone()), ["old", "newer", "old"]);
    assert_eq!(images.of("b", "y"), None);
    images.set("x", "pulled".to_owned());
    assert_eq!(["a", "b"].map(|name| images.of(name, "x").unwrap().clone()), ["pulled", "pulled"]);
}

#[test]
fn names_that_only_docker_keeps_apart_are_refused() {
    let error = plan("services: {a_b: {image: x}, c: {image: x, container_name: a-b}}").unwrap_err();
    assert!(error.contains("`a-b` has the same DNS name as `a_b`"), "{error}");
    assert!(plan("services: {a_b: {image: x, container_name: a-b}}").is_ok());
}
