//! Nomad's JSON, as `nomad-api` reads and writes it. These tests share their sample values with the protobuf tests.

use super::strategies as any;
use crate::command;
use cluster_state::{Command, Envelope, FEATURE_LEVEL};
use model::Timestamp;
use nomad_api::JobProblem;
use serde_json::{Value, json};
use std::time::Duration;

fn minimal() -> Value {
    json!({
        "ID": "a",
        "TaskGroups": [{
            "Name": "g",
            "Tasks": [{ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } }],
        }],
    })
}

pub(super) fn read(job: Value) -> Result<model::Job, Vec<String>> {
    let job: nomad_api::Job = serde_json::from_value(job).expect("parses");
    model::Job::try_from(job).map_err(|refusal| refusal.problems.iter().map(JobProblem::to_string).collect())
}

#[test]
fn a_disk_size_that_equals_the_default_is_explicit_unless_a_client_filled_it_in() {
    for (disk, is_set) in [
        (json!(null), false),
        (json!({ "Sticky": true }), false),
        (json!({ "SizeMB": 300, "Sticky": null, "Migrate": null }), true),
        (json!({ "SizeMB": 300, "Sticky": false, "Migrate": false }), false),
        (json!({ "SizeMB": 300, "Sticky": true, "Migrate": true, "MeshSizeExplicit": true }), true),
        (json!({ "SizeMB": 301, "Sticky": false, "Migrate": false }), true),
    ] {
        let mut input = minimal();
        input["TaskGroups"][0]["EphemeralDisk"] = disk.clone();
        let job = read(input).expect("is valid");
        assert_eq!(job.groups[0].sets_disk_size(), is_set, "{disk}");
        assert_eq!(read(json!(nomad_api::Job::from(&job))).expect("is valid").groups, job.groups, "{disk}");
    }
}

fn with_analysis(analysis: Value) -> Value {
    let mut job = minimal();
    job["Update"] = json!({ "Analysis": analysis });
    let group = &mut job["TaskGroups"][0];
    group["Update"] = json!({ "Canary": 1 });
    group["Networks"] = json!([{ "DynamicPorts": [{ "Label": "p" }] }]);
    group["Services"] = json!([{ "Name": "web", "PortLabel": "p" }]);
    job
}

#[test]
fn a_canary_analysis_survives_json_and_protobuf_and_shows_in_diffs() {
    use crate::convert::{ToModel, ToPb};
    let settings = json!({ "Window": 30_000_000_000u64, "MinRequests": 20, "MaxErrorRateIncrease": "0.5%",
                           "MaxLatencyIncrease": "10%", "LatencyPercentile": 90, "LatencyMargin": 7 });
    let job = read(with_analysis(settings.clone())).expect("is valid");
    for compatibility_mode in [false, true] {
        let reply = json!(nomad_api::Job::from(&job).into_reply(compatibility_mode));
        assert_eq!(reply["TaskGroups"][0]["Update"]["Analysis"], settings);
        assert_eq!(read(reply).expect("is valid").groups[0].update, job.groups[0].update);
    }
    let update = job.groups[0].update.expect("has one");
    let encoded: crate::pb::UpdatePolicy = update.to_pb();
    assert_eq!(encoded.to_model().ok(), Some(update));

    let before = read(with_analysis(json!({}))).expect("is valid");
    let diff = nomad_api::diff_jobs(Some(&(&before).into()), &(&job).into());
    let analysis = &diff.task_groups[0].objects[0].objects[0];
    assert_eq!((analysis.name.as_str(), analysis.fields.len()), ("Analysis", 6));
}

#[test]
fn mistakes_in_a_canary_analysis_are_refused_by_field() {
    for (settings, expected) in [
        (json!({ "Windows": 1 }), ".Windows: unknown field; check its spelling"),
        (json!({ "Window": 1_000_000_000 }), ": window must be between 20s and 30m, not 1s"),
        (json!({ "MinRequests": 0 }), ".MinRequests: 0 is out of range: expected 10 to 1000000000"),
        (json!({ "MaxLatencyIncrease": "5" }), ".MaxLatencyIncrease: invalid percentage `5`"),
    ] {
        let problems = read(with_analysis(settings)).expect_err("is refused");
        assert!(problems[0].starts_with(&format!("Job.TaskGroups[0].Update.Analysis{expected}")), "{problems:?}");
    }
}

#[test]
fn a_minimal_json_job_gets_the_defaults() {
    let job = read(minimal()).expect("is valid");
    assert_eq!((job.name.as_str(), job.priority, job.datacenters.len()), ("a", 50, 1));
    assert_eq!((job.groups[0].count, job.groups[0].restart), (1, model::RestartPolicy::SERVICE));
}

#[test]
fn a_port_of_a_host_network_is_read_and_written() {
    let mut job = minimal();
    let port = |label: &str, network: &str| json!({ "Label": label, "HostNetwork": network });
    job["TaskGroups"][0]["Networks"] = json!([{ "DynamicPorts": [port("a", "public"), port("b", "default")] }]);
    let parsed = read(job.clone()).expect("is valid");
    let networks = |job: &model::Job| -> Vec<Option<String>> {
        job.groups[0].ports().iter().map(|port| port.host_network.clone()).collect()
    };
    assert_eq!(networks(&parsed), [Some("public".to_owned()), None]);
    let again = model::Job::try_from(nomad_api::Job::from(&parsed)).expect("is valid");
    assert_eq!(networks(&again), networks(&parsed));
    job["TaskGroups"][0]["Networks"][0]["DynamicPorts"][0]["HostNetwork"] = json!("${meta.network}");
    assert_eq!(networks(&read(job.clone()).expect("is valid"))[0].as_deref(), Some("${meta.network}"));
    job["TaskGroups"][0]["Networks"][0]["DynamicPorts"][0]["HostNetwork"] = json!("${NOMAD_ALLOC_INDEX}");
    let problems = read(job).expect_err("refused");
    let refusal = "Job.TaskGroups[0].Networks[0] port \"a\".HostNetwork: may refer only to the node";
    assert!(problems.len() == 1 && problems[0].starts_with(refusal), "{problems:?}");
}

#[test]
fn names_match_in_any_case_as_with_go() {
    let task =
        json!({ "name": "t", "driver": "exec", "config": { "command": "/bin/true" }, "Env": { "a": "1", "A": "2" } });
    let group = json!({ "NAME": "g", "count": 3, "Count": 2, "tasks": [task] });
    let mut job = json!({ "id": "a", "taskGroups": [group], "TaskGroups": null });
    let parsed = read(job.clone()).expect("is valid");
    assert_eq!((parsed.groups[0].count, parsed.groups[0].tasks[0].env.len()), (2, 2));
    job["taskGroups"][0]["tasks"][0]["kind"] = json!("a");
    assert_eq!(read(job).expect_err("refused"), ["Job.TaskGroups[0].Tasks[0].Kind is not supported yet; remove it"]);
}

/// The input is what `nomad job run` sends for a job without any of these blocks.
#[test]
fn what_clients_fill_in_is_taken_as_absent() {
    let mut job = minimal();
    job["Update"] = json!({
        "Stagger": 30_000_000_000u64, "MaxParallel": 1, "HealthCheck": "checks", "MinHealthyTime": 10_000_000_000u64,
        "HealthyDeadline": 300_000_000_000u64, "ProgressDeadline": 600_000_000_000u64, "AutoRevert": false, "Canary": 0,
    });
    job["Affinities"] = json!(null);
    job["AllAtOnce"] = json!(false);
    let group = &mut job["TaskGroups"][0];
    group["ReschedulePolicy"] = json!({
        "Attempts": 0, "Interval": 0, "Delay": 30_000_000_000u64, "DelayFunction": "exponential",
        "MaxDelay": 3_600_000_000_000u64, "Unlimited": true,
    });
    group["Consul"] = json!({ "Namespace": "default", "Cluster": "default", "Partition": "" });
    group["RestartPolicy"] =
        json!({ "Attempts": 1, "Interval": 60_000_000_000u64, "Delay": 1_000_000_000, "Mode": "fail" });
    let restart = group["RestartPolicy"].clone();
    group["Tasks"][0]["RestartPolicy"] = restart;
    group["Tasks"][0]["Leader"] = json!(false);
    group["Tasks"][0]["Templates"] = json!([]);
    job["SomethingOfALaterVersion"] = json!({ "A": 1 });
    assert_eq!(read(job).expect("is valid").groups[0].restart.attempts, 1);
}

/// The input is what `nomad job inspect` prints.
#[test]
fn what_nomads_servers_add_is_taken_as_absent() {
    let identity = |name: &str, audience: &str, ttl: u64| {
        json!({
            "Name": name, "Audience": [audience], "ChangeMode": "", "ChangeSignal": "", "Env": false, "File": false, "Filepath": "",
            "ServiceName": "", "TTL": ttl,
        })
    };
    let mut job = minimal();
    let task = &mut job["TaskGroups"][0]["Tasks"][0];
    task["Identity"] = identity("default", "nomadproject.io", 0);
    task["Identities"] = json!([identity("consul_default", "consul.io", 3_600_000_000_000)]);
    task["Services"] =
        json!([{ "Name": "a", "Identity": identity("consul-service_t-a-http", "consul.io", 3_600_000_000_000) }]);
    let identities = |job: serde_json::Value| read(job).expect("is valid").groups[0].tasks[0].identities.clone();
    assert_eq!(identities(job.clone()), []);
    job["TaskGroups"][0]["Tasks"][0]["Identity"]["File"] = json!(true);
    job["TaskGroups"][0]["Tasks"][0]["Identities"][0]["Env"] = json!(true);
    let [default, consul] = identities(job).try_into().expect("what the task sees");
    assert_eq!((default.file.as_deref(), default.ttl), (Some("secrets/nomad_token"), None));
    assert_eq!(
        (consul.variable().as_str(), consul.ttl),
        ("NOMAD_TOKEN_consul_default", Some(Duration::from_secs(3600)))
    );
}

/// The input is what `nomad job run` sends for `vault {}`.
#[test]
fn access_to_vault_has_the_defaults_of_job_files() {
    let mut job = minimal();
    job["TaskGroups"][0]["Tasks"][0]["Vault"] = json!({
        "AllowTokenExpiration": false, "ChangeMode": "restart", "ChangeSignal": "", "Cluster": "default", "DisableFile": false, "Env": true,
        "Namespace": "", "Policies": null, "Role": "",
    });
    let parsed = read(job.clone()).expect("is valid");
    assert_eq!(parsed.groups[0].tasks[0].vault, Some(model::VaultAccess::default()));
    job["TaskGroups"][0]["Tasks"][0]["Vault"]["Cluster"] = json!("prod");
    let refusal = "Job.TaskGroups[0].Tasks[0].Vault.Cluster other than \"default\" is not supported yet; remove it";
    assert_eq!(read(job).expect_err("refused"), [refusal]);
}

#[test]
fn services_and_artifacts_have_the_defaults_of_job_files() {
    let mut job = minimal();
    let check = json!({
        "Type": "tcp", "PortLabel": "a-port", "Interval": 5_000_000_000u64, "Timeout": 2_000_000_000u64, "CheckRestart": { "Limit": 5 },
    });
    let group = &mut job["TaskGroups"][0];
    group["Networks"] = json!([{ "DynamicPorts": [{ "Label": "a-port" }] }]);
    group["Services"] = json!([{
        "Name": "${NOMAD_JOB_NAME}-${NOMAD_GROUP_NAME}", "CheckRestart": { "Limit": 3, "Grace": 90_000_000_000u64 }, "Checks": [check],
    }]);
    group["Tasks"][0]["Artifacts"] = json!([{ "GetterSource": "https://example.com/a/app.jar", "GetterMode": "file" }]);
    group["Tasks"][0]["Services"] = json!([{ "Name": "shop-g", "PortLabel": "a-port", "Checks": [check] }]);
    job["Name"] = json!("shop");
    let group = read(job).expect("is valid").groups.remove(0);
    assert_eq!(group.services[0].name, "shop-g");
    let names = group.all_services().map(|service| service.checks[0].name.as_str()).collect::<Vec<_>>();
    assert_eq!(names, ["service: \"shop-g\" check", "service: \"shop-g\" check 2"]);
    let restart = group.services[0].checks[0].restart.expect("a limit");
    assert_eq!((restart.limit, restart.grace.as_secs()), (5, 90));
    assert_eq!(group.tasks[0].artifacts[0].destination, "local/app.jar");
}

#[test]
fn numbers_among_a_programs_arguments_are_text() {
    let mut job = minimal();
    job["TaskGroups"][0]["Tasks"][0]["Config"]["args"] = json!(["-u", 999, true, 0.5, 80.0]);
    let model::TaskDriver::Exec(config) = &read(job).expect("is valid").groups[0].tasks[0].driver else {
        panic!("exec")
    };
    assert_eq!(config.args, ["-u", "999", "true", "0.5", "80"]);
}

#[test]
fn a_job_that_says_everything_is_read_as_written() {
    let job = any::full_job();
    let eval = any::fixed_eval();
    let command = Command::RegisterJob { job: Box::new(job.clone()), eval, enforce_index: None };
    let envelope = Envelope { proposed_at: Timestamp(1), feature_level: FEATURE_LEVEL, command };
    assert_eq!(command::decode(&command::encode(&envelope)).expect("decodes"), envelope);
    let json = serde_json::to_value(nomad_api::Job::as_written(&job)).expect("serialises");
    match model::Job::try_from(serde_json::from_value::<nomad_api::Job>(json).expect("a job")) {
        Ok(read) => assert_eq!(model::Job { version: 3, submitted_at: job.submitted_at, ..read }, job),
        // Unsupported fields are the only acceptable problems.
        Err(refusal) => {
            let is_other = |problem: &&JobProblem| !matches!(problem, JobProblem::Unsupported { .. });
            assert_eq!(refusal.problems.iter().find(is_other), None);
        }
    }
}

/// A job as a cluster of the current level stores it.
fn stored(job: Value) -> model::Job {
    let mut job = read(job).expect("is valid");
    cluster_state::features::adapt_job(&mut job, model::ServiceProvider::Nomad);
    job
}

fn with_nomad_forms() -> Value {
    let mut job = minimal();
    job["Meta"] = json!({ "rack": "${meta.rack}" });
    let group = &mut job["TaskGroups"][0];
    group["Services"] = json!([{ "Name": "db-${NOMAD_ALLOC_INDEX}", "PortLabel": "5432", "Provider": "consul" }]);
    group["Tasks"][0]["ScalingPolicies"] =
        json!([{ "Type": "vertical_mem", "Min": 64, "Policy": { "cooldown": "1m" } }]);
    job
}

#[test]
fn providers_and_task_scaling_are_stored_and_read_back() {
    let job = stored(with_nomad_forms());
    assert!(job.interpolates_fully);
    let command = Command::RegisterJob { job: Box::new(job.clone()), eval: any::fixed_eval(), enforce_index: None };
    let envelope = Envelope { proposed_at: Timestamp(1), feature_level: FEATURE_LEVEL, command };
    assert_eq!(command::decode(&command::encode(&envelope)).expect("decodes"), envelope);
    let group = json!(nomad_api::Job::from(&job).into_reply(true))["TaskGroups"][0].take();
    assert_eq!(group["Services"][0]["Provider"], "consul");
    let policy = &group["Tasks"][0]["ScalingPolicies"][0];
    assert_eq!((&policy["Type"], &policy["Min"]), (&json!("vertical_mem"), &json!(64)));
    assert_eq!(policy["Target"], json!({ "Namespace": "default", "Job": "a", "Group": "g", "Task": "t" }));
}

#[test]
fn submitting_a_reply_again_changes_nothing() {
    let full = json!(nomad_api::Job::from(&any::full_job()));
    let of_kind = |kind: &str| {
        let mut job = minimal();
        job["Type"] = json!(kind);
        job
    };
    for input in [full, with_nomad_forms(), of_kind("batch"), of_kind("system"), of_kind("sysbatch")] {
        let job = stored(input);
        for compatibility_mode in [false, true] {
            assert_eq!(stored(json!(nomad_api::Job::from(&job).into_reply(compatibility_mode))), job);
        }
    }
}

#[test]
fn empty_lists_are_null_only_in_compatibility_mode() {
    let job = stored(minimal());
    let constraints = |mode| json!(nomad_api::Job::from(&job).into_reply(mode))["Constraints"].take();
    assert_eq!([false, true].map(constraints), [json!([]), json!(null)]);
}

#[test]
fn an_empty_list_of_blocks_in_a_drivers_config_is_unset() {
    let with = |config: Value| {
        let mut job = minimal();
        job["TaskGroups"][0]["Tasks"][0] = json!({ "Name": "t", "Driver": "docker", "Config": config });
        read(job).expect("is valid")
    };
    assert_eq!(
        with(json!({ "image": "a", "logging": [], "auth": [], "command": null })),
        with(json!({ "image": "a" }))
    );
}

#[test]
fn an_artifact_source_that_cannot_work_is_refused() {
    let mut job = minimal();
    job["TaskGroups"][0]["Tasks"][0]["Artifacts"] = json!([{ "GetterSource": "ftp://example.com/app.tgz" }]);
    let problems = read(job).expect_err("refused");
    assert!(problems.len() == 1 && problems[0].starts_with("Job.TaskGroups[0].Tasks[0].Artifacts[0]"), "{problems:?}");
}

#[test]
fn a_job_has_at_most_a_hundred_different_regular_expressions() {
    let with = |different: usize| {
        let constraint =
            |n| json!({ "LTarget": "${meta.a}", "Operand": "regexp", "RTarget": format!("a{}", n % different) });
        let mut job = minimal();
        job["Constraints"] = (0..300).map(constraint).collect();
        read(job)
    };
    assert_eq!(with(100).expect("repeated ones count once").constraints.len(), 300);
    let problems = with(101).expect_err("refused");
    assert!(problems.len() == 1 && problems[0].contains("limit of 100"), "{problems:?}");
}

#[test]
fn unsupported_fields_are_refused_by_their_path() {
    let mut job = minimal();
    job["TaskGroups"][0]["Consul"] = json!({ "Namespace": "a" });
    job["TaskGroups"][0]["Tasks"][0]["Kind"] = json!("a");
    job["TaskGroups"][0]["Networks"] = json!([{ "Mode": "weave" }]);
    job["TaskGroups"][0]["Tasks"][0]["Driver"] = json!("lxc");
    let expected = [
        "Job.TaskGroups[0].Networks[0].Mode: invalid value \"weave\": expected \"bridge\", \"host\" or \"cni/NAME\"",
        "Job.TaskGroups[0].Consul is not supported yet; remove it",
        "Job.TaskGroups[0].Tasks[0].Driver: driver \"lxc\" is not supported; use \"docker\", \"podman\", \"java\", \"qemu\", \"exec\", \"raw_exec\"",
        "Job.TaskGroups[0].Tasks[0].Kind is not supported yet; remove it",
    ];
    let mut problems = read(job).expect_err("refused");
    problems.sort_by_key(|problem| expected.iter().position(|known| known == problem));
    assert_eq!(problems, expected);
}

#[test]
fn a_drivers_config_is_read_by_its_schema() {
    let mut job = minimal();
    let task = &mut job["TaskGroups"][0]["Tasks"][0];
    task["Driver"] = json!("docker");
    task["Config"] = json!({
        "args": "one", "privileged": "yes", "imagee": "x", "logging": "host", "isolation": "process", "auth": [{ "user": "a" }],
        "mount": [{ "source": "/a" }],
    });
    let at = |problem: &str| format!("Job.TaskGroups[0].Tasks[0].Config.{problem}");
    let problems = read(job).expect_err("refused");
    for expected in [
        "image is required",
        "args: must be a list of strings",
        "privileged: must be true or false",
        "imagee: unknown key `imagee` for this driver; did you mean `image`?",
        "logging: must be one block",
        "isolation: is only valid on Windows; remove it",
        "auth.user: unknown key `user` for this driver",
        "mount[0].target is required",
    ] {
        assert!(problems.contains(&at(expected)), "{expected} in {problems:?}");
    }
}

#[test]
fn podmans_own_config_is_read_as_dockers() {
    let mut job = minimal();
    let task = &mut job["TaskGroups"][0]["Tasks"][0];
    task["Driver"] = json!("podman");
    task["Config"] = json!({ "image": "a", "devices": ["/dev/a"], "entrypoint": "/bin/sh", "userns": "auto" });
    let model::TaskDriver::Plugin(read) = read(job).expect("is read").groups[0].tasks[0].driver.clone() else {
        panic!()
    };
    assert_eq!((read.texts("entrypoint"), read.text("userns_mode")), (vec!["/bin/sh"], Some("auto")));
    let device = [("host_path".to_owned(), model::ConfigValue::Text("/dev/a".to_owned()))];
    assert_eq!(read.config["devices"], model::ConfigValue::List(vec![model::ConfigValue::Map(device.into())]));
}

#[test]
fn explicit_zeros_are_not_treated_as_unset() {
    let mut job = minimal();
    let input = model::RescheduleOverrides { attempts: Some(0), unlimited: Some(false), ..Default::default() };
    let off = input.apply_to(model::ReschedulePolicy::SERVICE);
    assert_eq!((off.attempts, off.unlimited), (0, false));
    job["TaskGroups"][0]["ReschedulePolicy"] = json!({ "Attempts": 0, "Unlimited": false });
    match read(job) {
        Ok(job) => assert_eq!(job.groups[0].reschedule, off),
        Err(problems) => {
            assert_eq!(problems, ["Job.TaskGroups[0].ReschedulePolicy is not supported yet; remove it"]);
        }
    }
    let mut job = minimal();
    job["Update"] = json!({ "MaxParallel": 0 });
    let update = read(job.clone()).expect("is valid").groups[0].update;
    assert_eq!(update.map(|update| update.max_parallel), Some(0));
    job["Update"] = json!({
        "Stagger": 0, "MaxParallel": 0, "HealthCheck": "", "MinHealthyTime": 0, "HealthyDeadline": 0,
        "ProgressDeadline": 0, "AutoRevert": false, "AutoPromote": false, "Canary": 0,
    });
    assert_eq!(read(job).expect("is valid").groups[0].update, Some(model::UpdatePolicy::default()));
}

#[test]
fn a_job_is_in_its_namespace_and_its_region() {
    let mut job = minimal();
    let place = |job: &Value| read(job.clone()).map(|job| (job.id.namespace().to_owned(), job.region));
    assert_eq!(place(&job), Ok(("default".to_owned(), "global".to_owned())));
    (job["Namespace"], job["Region"]) = (json!("dev"), json!("eu"));
    assert_eq!(place(&job), Ok(("dev".to_owned(), "eu".to_owned())));
    job["Namespace"] = json!("a/b");
    let expected = ["Job.Namespace: is not a valid namespace name: expected 1 to 63 letters, digits and `-`"];
    assert_eq!(place(&job).expect_err("refused"), expected);
}

#[test]
fn wrong_json_values_are_refused_by_their_path() {
    let mut job = minimal();
    job["ID"] = json!("a b");
    job["TaskGroups"][0]["Count"] = json!(-1);
    job["TaskGroups"][0]["Services"] = json!([{ "PortLabel": "http", "Checks": [{ "Type": "tcp", "Interval": 5 }] }]);
    let expected = [
        "Job.ID: must not contain spaces or NUL characters",
        "Job.TaskGroups[0].Count: -1 is out of range: expected 0 to 50000",
        "Job.TaskGroups[0].Services[0].Name: \"a b-g\" must be 1 to 63 letters, digits and inner dashes: it is a DNS name",
        "Job.TaskGroups[0].Services[0].Checks[0].Interval: must be at least 1s, not 5ns",
        "Job.TaskGroups[0].Services[0].Checks[0].Timeout is required",
        "Job.TaskGroups[0].Services[0].PortLabel: \"http\" is not a port of the group's network",
    ];
    assert_eq!(read(job).expect_err("refused"), expected);
}

#[test]
fn clients_read_how_a_task_ended_from_its_event() {
    let exit = model::TaskExit { code: 137, signal: 9, out_of_memory: true };
    let at = model::Timestamp(1);
    let kind = "Terminated".to_owned();
    let message = String::new();
    let mut alloc = any::fixed_alloc(1, std::sync::Arc::new(any::fixed_job()));
    let state = model::TaskState {
        events: vec![model::TaskEvent { at, kind, message, exit: Some(exit) }],
        ..Default::default()
    };
    alloc.task_states = [("httpd".to_owned(), state)].into_iter().collect();
    let event = json!(nomad_api::Allocation::from(&alloc))["TaskStates"]["httpd"]["Events"][0].take();
    assert_eq!((&event["ExitCode"], &event["Signal"]), (&json!(137), &json!(9)));
    assert_eq!(event["Details"], json!({ "exit_code": "137", "signal": "9", "oom_killed": "true" }));
}

#[test]
fn responses_have_the_field_names_that_clients_read() {
    let alloc = any::fixed_alloc(1, std::sync::Arc::new(any::fixed_job()));
    let stub = serde_json::to_value(nomad_api::AllocationListStub::from(&alloc)).expect("serialises");
    assert_eq!(
        (&stub["Name"], &stub["JobVersion"], &stub["ClientStatus"]),
        (&json!("web.web[1]"), &json!(3), &json!("running"))
    );
    assert_eq!(stub["TaskStates"]["httpd"]["StartedAt"], json!("2001-09-09T01:46:40.5Z"));
    assert_eq!(stub["TaskStates"]["httpd"]["Events"][0]["Type"], json!("Started"));
    assert_eq!(stub["DeploymentStatus"], Value::Null);
    let relations = nomad_api::AllocRelations { node_address: Some([10, 0, 0, 7].into()), ..Default::default() };
    let full = json!(nomad_api::Allocation::new(&alloc, relations.clone(), false));
    let shared = &full["AllocatedResources"]["Shared"];
    assert_eq!(shared["Ports"][0], json!({ "Label": "http", "Value": 20001, "To": 80, "HostIP": "10.0.0.7" }));
    assert_eq!(shared["Networks"][0]["IP"], json!("10.0.0.7"));
    let mut elsewhere = alloc.clone();
    elsewhere.ports[0].address = Some([203, 0, 113, 7].into());
    let shown = nomad_api::Allocation::new(&elsewhere, relations, false);
    assert_eq!(shown.allocated_resources.expect("it has some").shared.ports[0].host_ip, "203.0.113.7");
    for name in ["CPU", "MemoryMB", "DiskMB"] {
        assert!(full["Resources"][name].is_u64() && full["TaskResources"]["httpd"][name].is_u64(), "{name}");
    }

    let instance = any::fixed_instance();
    let registration = serde_json::to_value(nomad_api::ServiceRegistration::from(&instance)).expect("serialises");
    for name in
        ["ID", "ServiceName", "Namespace", "NodeID", "Datacenter", "JobID", "AllocID", "Tags", "Address", "Port"]
    {
        assert!(registration.get(name).is_some(), "{name} is absent");
    }
    let critical = model::Instance { health: model::Health::Critical, ..instance };
    let registration = json!(nomad_api::ServiceRegistration::from(&critical));
    assert_eq!(registration["MeshStatus"], "critical");
    assert_eq!(registration["AllocID"], critical.alloc_id.to_string());
    assert_eq!(registration["Address"], critical.advertised_addr().ip().to_string());
    let mut node = any::fixed_node();
    node.attributes.insert("unique.network.interface".to_owned(), "eth0".to_owned());
    let reserved = model::NodePorts { reserved: vec![22..=22, 8000..=8100], ..Default::default() };
    let network = |interface: &str, address: [u8; 4]| model::HostNetwork {
        interface: interface.to_owned(),
        address: address.into(),
        ports: reserved.clone(),
    };
    node.inventory.networks.insert("lan".to_owned(), network("eth0", [10, 77, 0, 12]));
    node.inventory.networks.insert("public".to_owned(), network("eth1", [203, 0, 113, 7]));
    let stub = nomad_api::NodeListStub::from(&node);
    let short = serde_json::to_value(stub.clone()).expect("serialises");
    assert_eq!((&short["Status"], &short["SchedulingEligibility"]), (&json!("disconnected"), &json!("eligible")));
    assert_eq!(short.get("NodeResources"), None);
    let whole = serde_json::to_value(nomad_api::Node::from(&node)).expect("serialises");
    let public =
        json!({ "Name": "public", "CIDR": "203.0.113.7/32", "Interface": "eth1", "ReservedPorts": "22,8000-8100" });
    assert_eq!(whole["HostNetworks"]["public"], public);
    for shown in [whole, serde_json::to_value(stub.with_resources(&node)).expect("serialises")] {
        assert_eq!(shown["ReservedResources"]["Cpu"]["CpuShares"], 0);
        assert_eq!(shown["NodeResources"]["Memory"]["MemoryMB"], node.resources.memory_mb);
        let networks = &shown["NodeResources"]["NodeNetworks"];
        let address = |alias: &str, address: &str, reserved: &str| json!({ "Family": "ipv4", "Alias": alias, "Address": address, "ReservedPorts": reserved });
        let own = address("default", &node.address.to_string(), "");
        assert_eq!(networks[0]["Addresses"], json!([own, address("lan", "10.77.0.12", "22,8000-8100")]));
        let public = json!([address("public", "203.0.113.7", "22,8000-8100")]);
        assert_eq!(networks[1], json!({ "Mode": "host", "Device": "eth1", "Addresses": public }));
    }
}

#[test]
fn timestamps_are_formatted_as_rfc3339() {
    let date = |secs| nomad_api::rfc3339(Timestamp::from_secs(secs));
    assert_eq!(date(0), None);
    assert_eq!(date(1).as_deref(), Some("1970-01-01T00:00:01Z"));
    assert_eq!(date(951_782_400).as_deref(), Some("2000-02-29T00:00:00Z"));
    assert_eq!(date(1_735_689_599).as_deref(), Some("2024-12-31T23:59:59Z"));
    assert_eq!(date(4_107_542_400).as_deref(), Some("2100-03-01T00:00:00Z"));
}

#[test]
fn groups_inherit_the_update_block_of_the_job() {
    let mut job = minimal();
    job["Update"] = json!({ "MaxParallel": 2, "MinHealthyTime": 1_000_000_000, "Canary": 0 });
    job["TaskGroups"][0]["Update"] = json!({ "Canary": 1, "Order": "start-first" });
    let policy = read(job).expect("is valid").groups[0].update.expect("a policy");
    assert_eq!((policy.max_parallel, policy.canary, policy.min_healthy_time.as_secs()), (2, 1, 1));
    assert_eq!((policy.order, policy.health_check), (model::UpdateOrder::StartFirst, model::HealthCheck::Checks));
    let mut job = minimal();
    job["Update"] = json!({ "MinHealthyTime": 600_000_000_000u64 });
    let refused = read(job).expect_err("refused");
    assert_eq!(refused, ["Job.TaskGroups[0].Update: min_healthy_time must be less than healthy_deadline"]);
    let mut job = minimal();
    job["Update"] = json!({ "MaxParallel": 0, "Stagger": 0, "HealthCheck": "" });
    assert_eq!(read(job).expect("is valid").groups[0].update, Some(model::UpdatePolicy::default()));
}

/// The input is what `nomad job inspect` prints for a job with `connect`.
#[test]
fn the_proxies_that_nomads_servers_add_are_left_out() {
    let mut job = minimal();
    let group = &mut job["TaskGroups"][0];
    group["Networks"] = json!([{
        "Mode": "bridge", "DynamicPorts": [{ "Label": "connect-proxy-api", "To": -1, "HostNetwork": "default" }],
    }]);
    let upstream = json!({ "DestinationName": "db", "LocalBindPort": 5432, "LocalBindAddress": "", "MeshGateway": { "Mode": "" } });
    let proxy = json!({ "LocalServiceAddress": "", "LocalServicePort": 0, "Upstreams": [upstream], "Config": { "envoy_prometheus_bind_addr": "0.0.0.0:9102" } });
    group["Services"] = json!([{
        "Name": "api", "PortLabel": "9001", "Provider": "consul",
        "Connect": {
            "Native": false, "Gateway": null, "SidecarTask": null,
            "SidecarService": { "Port": "", "Tags": null, "DisableDefaultTCPCheck": false, "Proxy": proxy },
        },
    }]);
    let sidecar = json!({ "Name": "connect-proxy-api", "Kind": "connect-proxy:api", "Driver": "docker", "Config": { "image": "${meta.connect.sidecar_image}" } });
    group["Tasks"].as_array_mut().expect("tasks").push(sidecar);
    let mut group = read(job).expect("is valid").groups.remove(0);
    assert_eq!(group.tasks.len(), 1);
    let ports = group.network.take().expect("a network").ports;
    assert_eq!(ports.iter().map(|port| (port.label.as_str(), port.to)).collect::<Vec<_>>(), [("9001", Some(9001))]);
    let connect = group.services[0].connect.as_ref().expect("it is in the mesh");
    assert_eq!(connect.upstreams[0].local_bind_addr().to_string(), "127.0.0.1:5432");
}
