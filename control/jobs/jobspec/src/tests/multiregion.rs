//! The `multiregion` block.

use crate::{Inputs, parse_hcl_with};
use model::{Job, OnFailure};
use std::time::Duration;

const EXAMPLE: &str = include_str!("../../../../../examples/multiregion.nomad.hcl");

fn parse(text: &str) -> Result<Job, String> {
    parse_hcl_with("job", text, &Inputs::default()).map(|parsed| parsed.job).map_err(|error| format!("{error:?}"))
}

#[test]
fn each_region_gets_a_copy_with_its_own_values() {
    let own = "region \"eu\" {\ndatacenters = [\"fra\"]\nnode_pool = \"edge\"\nmeta {\ncloud = \"b\"\n}";
    let job = parse(&EXAMPLE.replace("region \"eu\" {", own)).unwrap();
    let block = job.multiregion.as_deref().unwrap();
    assert_eq!((block.max_parallel, block.on_failure), (1, OnFailure::FailAll));
    assert_eq!(block.takeover.map(|policy| policy.after), Some(Duration::from_secs(10)));
    let [us, eu] = ["us", "eu"].map(|name| job.for_region(name).unwrap());
    assert_eq!((us.groups[0].count, us.datacenters[0].as_str(), us.meta.len()), (2, "*", 0));
    assert_eq!([&eu.region, &eu.datacenters[0], &eu.node_pool, &eu.meta["cloud"]], ["eu", "fra", "edge", "b"]);
    assert_eq!((eu.for_region("eu").as_ref(), job.for_region("ap")), (Some(&eu), None));
}

#[test]
fn invalid_blocks_are_refused_with_the_reason() {
    for (old, new, reason) in [
        ("region \"eu\"", "region \"us\"", "duplicate region"),
        ("region \"eu\"", "region \"global\"", "invalid region"),
        ("\"fail_all\"", "\"all\"", "invalid value"),
        ("\"10s\"", "\"1s\"", "at least 3s"),
        ("count = 0", "count = 1", "nothing to take over"),
        ("count = 2", "count = 30000", "may have to run 60000"),
        ("count = 0", "count = 0\nscaling {\nmax = 1\n}", "must be between 0 and 1"),
    ] {
        let error = parse(&EXAMPLE.replace(old, new)).unwrap_err();
        assert!(error.contains(reason), "{new}: {error}");
    }
}
