//! The `auto` block of `scaling`.

use model::{Job, ScalingMetric};

fn parse(scaling: &str, service: &str) -> Result<Job, String> {
    let text = format!(
        "job \"j\" {{\ngroup \"g\" {{\nscaling {{\n{scaling}\n}}\nnetwork {{\nport \"http\" {{}}\n}}\n{service}\n\
         task \"t\" {{\ndriver = \"exec\"\nconfig {{\ncommand = \"/bin/true\"\n}}\n}}\n}}\n}}\n"
    );
    let parsed = crate::parse_hcl_with("j.hcl", &text, &crate::Inputs::default());
    parsed.map(|parsed| parsed.job).map_err(|error| error.to_string())
}

const SERVICE: &str = "service {\nname = \"web\"\nport = \"http\"\n}";

#[test]
fn a_group_that_scales_to_zero_starts_with_one_instance() {
    let job = parse("min = 0\nmax = 20\nauto { requests_per_second = 200 }", SERVICE).unwrap();
    let group = &job.groups[0];
    assert_eq!(group.count, 1);
    assert_eq!(group.autoscaling().unwrap().targets, [(ScalingMetric::RequestsPerSecond, 200)].into());
}

#[test]
fn nonsense_is_refused() {
    let dynamic_route = SERVICE.replace("}", "tags = [\"urlprefix-${node.unique.name}/\"]\n}");
    let schedule = |fields: &str| format!("max = 3\nauto {{\nschedule {{\nend = \"18:00\"\n{fields}\n}}\n}}");
    let cases = [
        ("min = 5\nmax = 3\nauto { connections = 1 }".to_owned(), SERVICE, "must not be less than min"),
        ("max = 3\nauto { connections = 0 }".to_owned(), SERVICE, "1"),
        ("max = 3\nauto { connections = 1 }".to_owned(), "", "requires a `service` with a `port`"),
        ("min = 0\nmax = 3\nauto { cpu_percent = 50 }".to_owned(), "", "whose traffic wakes the group"),
        ("max = 3\nauto {}".to_owned(), SERVICE, "needs a target"),
        ("max = 3\nauto { connections = 1 }\npolicy { cooldown = \"1m\" }".to_owned(), SERVICE, "exclude each other"),
        ("min = 0\nmax = 3\nauto {}".to_owned(), &dynamic_route, "must be known without an instance"),
        ("min = 0\nmax = 3\nauto { idle_timeout = \"0s\" }".to_owned(), SERVICE, "idle_timeout must be between"),
        (schedule("start = \"8 am\"\nmin = 2"), SERVICE, "invalid start"),
        (schedule("start = \"08:00\"\nmin = 4"), SERVICE, "must not be greater than max"),
        (schedule("start = \"08:00\"\nmin = 2\ndays = [\"monday\"]"), SERVICE, "invalid day"),
        (schedule("start = \"08:00\"\nmin = 2\ntime_zone = \"Mars\""), SERVICE, "unknown time zone"),
    ];
    for (scaling, service, expected) in cases {
        let error = parse(&scaling, service).expect_err(&scaling);
        assert!(error.contains(expected), "{scaling}: {error}");
    }
}
