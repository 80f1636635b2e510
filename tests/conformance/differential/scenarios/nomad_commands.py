"""The commands of Nomad's CLI for jobs, allocations, nodes and what belongs to them."""

from client import scenario
from scenarios.nomad_workloads import UNKNOWN, allocation, deployment, node

WEB = """
job "web" {
  meta {
    v = "%s"
  }
  group "g" {
    count = 1
    update {
      min_healthy_time = "100ms"
      health_check     = "task_states"
      canary           = %d
    }
    scaling {
      min = 0
      max = 5
    }
    network {
      port "http" {}
    }
    service {
      name     = "web"
      provider = "nomad"
      port     = "http"
      check {
        name      = "alive"
        type      = "tcp"
        interval  = "1s"
        timeout   = "1s"
        on_update = "ignore"
      }
    }
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "echo out; echo err >&2; exec sleep 600"]
      }
      resources {
        cpu    = 20
        memory = 20
      }
    }
  }
}
"""
BATCH = """
job "%s" {
  type = "batch"
  %s
  group "g" {
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/true"
      }
      resources {
        memory = %d
      }
    }
  }
}
"""


def _runner(api):
    def run(line, *expect, **options):
        """Runs a command line whose words have no spaces."""
        return api.cli(*line.split(), expect=expect, **options)

    return run


@scenario("nomad")
def jobs_and_deployments(api):
    run = _runner(api)
    api.file("web.hcl", WEB % ("1", 0))
    api.file("canary.hcl", WEB % ("2", 1))
    api.file("big.hcl", BATCH % ("big", "", 10**7))
    api.file("par.hcl", BATCH % ("par", "parameterized {}", 20))
    api.file("per.hcl", BATCH % ("per", 'periodic {\n cron = "0 0 1 1 *"\n}', 20))
    run("job init -short example.hcl", "Example job file written")
    run("fmt -check web.hcl")
    run("job validate web.hcl", "Job validation successful")
    run("validate example.hcl", "Job validation successful")
    run("job status", "No running jobs")
    run("job plan web.hcl", '+ Job: "web"', "(1 create)", "All tasks successfully allocated", "-check-index 0")
    run("job run -check-index 0 web.hcl", 'finished with status "complete"', "Deployment completed successfully")
    run("job run -check-index 0 web.hcl", "job already exists", "Job not updated", name="conflict")
    run("plan big.hcl", "Failed to place all allocations", 'Dimension "memory" exhausted on 1 nodes')
    run("run big.hcl", "failed to place all allocations", "waiting for additional capacity")
    run("job status big", "Placement Failure", "Resources exhausted on 1 nodes")
    run("job status -verbose -evals -all-allocs web", "Latest Deployment", "job-register", "running")
    run("job status unknown", "No job(s) with prefix or ID")
    run("status", "web", "big")
    run("status web", "Allocations")
    run("job inspect web", '"ID": "web"')
    run("inspect -t {{.Status}} web", "running")
    run("job allocs web", "running")
    run("job eval web", 'finished with status "complete"')

    blocked = api.get("/v1/evaluations?status=blocked", record=False).json[0]["ID"]
    run("eval list", "job-register", "queued-allocs")
    run("eval list -job big -status blocked -json", '"Status": "blocked"')
    run(f"eval status -verbose {blocked}", "created to place remaining allocations", "Failed Placements")
    run(f"status {blocked[:8]}", "queued-allocs", name="evaluation")
    run(f"eval status {UNKNOWN}", "No evaluation(s) with prefix", name="unknown")

    run("job plan canary.hcl", '+/- Meta[v]: "1" => "2"', "1 canary", name="canary")
    run("job run -detach canary.hcl", "Job registration successful", name="canary")
    current = _healthy_canary(api)
    run("deployment list", "requires manual promotion", "Deployment completed successfully")
    run(f"deployment status {current}", "requires manual promotion", "Canaries")
    run(f"deployment pause {current}", "paused")
    run(f"deployment resume -detach {current}", "resumed")
    run(f"deployment unblock -detach {UNKNOWN}", "deployment not found")
    run(f"deployment promote -detach {current[:8]}")
    deployment(api, "web")
    run(f"deployment status -monitor {current}", "successful", name="monitor")
    run(f"deployment fail {current}", "can't fail terminal deployment", name="terminal")
    api.file("canary.hcl", WEB % ("3", 1))
    run("job run -detach canary.hcl", record=False)
    run(f"deployment fail -detach {_healthy_canary(api)}", "failed")
    run("job deployments web", "Deployment marked as failed")
    run("job history -p web", "Version", "Meta[v]")
    api.file("canary.hcl", WEB % ("4", 1))
    run("job run -detach canary.hcl", record=False)
    _healthy_canary(api)
    run("job promote -detach web")
    promoted = deployment(api, "web")
    run("job revert -detach web 0")
    api.until("/v1/job/{job}/deployment", lambda found: found["ID"] != promoted, job="web")
    deployment(api, "web")
    run("job revert web 99", "at version 99 not found", name="unknown version")

    run("job scale -detach web g 2", "Evaluation ID")
    run("job scale web 9", "greater than scaling policy maximum", name="too many")
    run("job scaling-events -verbose web", "submitted using the Nomad CLI")
    policy = api.get("/v1/scaling/policies", record=False).json[0]["ID"]
    run("scaling policy list", "horizontal", "Job:web")
    run(f"scaling policy info {policy[:8]}", "Group:g")

    run("job run par.hcl", "Job registration successful", name="parameterized")
    run("job dispatch -detach par -", "Dispatched Job ID", stdin="payload")
    run("job status par", "Parameterized Job Summary", "par/dispatch-", name="parameterized")
    run("job run per.hcl", "Approximate next launch time", name="periodic")
    run("job periodic force -detach per", "Force periodic successful")
    run("job status per", "Children Job Summary", "per/periodic-", name="periodic")
    run("stop -detach -purge big")
    run("job stop -no-shutdown-delay -detach web")
    run("job status web", "dead (stopped)", name="stopped")
    run("ui -show-url web", "/ui/jobs/web")
    run("system gc")
    run("system reconcile summaries")


def _healthy_canary(api):
    def waits(found):
        return found["Status"] == "running" and found["TaskGroups"]["g"]["HealthyAllocs"]

    return api.until("/v1/job/web/deployment", waits)["ID"]


@scenario("nomad")
def allocations_and_nodes(api):
    run = _runner(api)
    api.file("web.hcl", WEB % ("1", 0))
    run("job run -detach web.hcl", record=False)
    deployment(api, "web")
    alloc, own = allocation(api, "web"), node(api)
    short = alloc[:8]
    run(f"alloc status {short}", "Tasks are running", "Allocation Addresses", "Task started by client", "alive")
    run(f"alloc status -verbose -stats {short}", "Placement Metrics", "Memory Stats", name="verbose")
    run("alloc status -json", '"JobID": "web"', name="list")
    run(f"alloc status {UNKNOWN}", "No allocation(s) with prefix", name="unknown")
    run(f"status {short}", "Recent Events", name="allocation")
    run(f"alloc checks {short}", "alive", "readiness")
    run(f"alloc logs {short}", "out")
    run("logs -stderr -tail -n 1 -job web", "err")
    run(f"alloc logs -f {short}", "out", "err", stop_after=1.5, name="follow")
    run(f"alloc fs {short}", "alloc/", "t/")
    run(f"alloc fs -stat {short} alloc/logs/t.stdout.0", "text/plain", name="stat")
    run(f"fs {short} alloc/logs/t.stdout.0", "out")
    run(f"alloc fs -tail -c 2 {short} alloc/logs/t.stderr.0", "r\n", name="tail")
    run(f"alloc fs {short} unknown", "no such file or directory", name="unknown")
    run(f"alloc exec -task t {short} /bin/cat", "typed", stdin="typed")
    run("exec -job web /bin/false")
    run(f"alloc signal -s SIGCONT {short} t")
    run("service list", "web")
    run("service info -verbose web", "Alloc ID")
    run("service info unknown", "No service registrations found", name="unknown")
    run("service delete web unknown", "service registration not found")
    run(f"alloc restart {short}")
    run("job restart -yes web", "Job restarted successfully")
    run(f"alloc stop -no-shutdown-delay {short}", 'finished with status "complete"')

    run("node status", "n1", "ready")
    run("node status -allocs -os", "Running Allocs", name="columns")
    run(f"node status {own[:8]}", "Node registered", "Allocated Resources", "Host Resource Utilization", name="one")
    run("node status -self -verbose -stats", "kernel.name", "connect.log_level", "CPU Stats", name="self")
    run(f"node status -json {own}", '"Reserved"', name="JSON")
    run(f"status {own[:8]}", "Node Events", name="node")
    run("node config -servers", "127.0.0.1:4647")
    run("node meta apply rack=r1")
    run(f"node meta read -node-id {own[:8]}", "Dynamic Meta", "rack")
    run("node eligibility -disable -self", "ineligible")
    run(f"node eligibility -enable {own[:8]}", "eligible for scheduling", name="enable")
    api.file("pool.hcl", 'node_pool "gpu" {\n description = "text"\n}\n')
    run("node pool init example-pool.hcl")
    run("node pool apply pool.hcl", "Successfully applied")
    run("node pool list", "gpu", "default")
    run("node pool info gpu", "text")
    run("node pool nodes default", "n1")
    run("node pool jobs default", "web")
    run("node pool delete gpu", "Successfully deleted")
    allocation(api, "web")
    run("node drain -enable -yes -self -m test", "drain strategy set", "All allocations on node")
    run(f"node drain -disable -yes {own}", "drain strategy unset", name="disable")


@scenario("nomad", client=False)
def namespaces_and_variables(api):
    run = _runner(api)
    run("namespace apply -description text dev", "Successfully applied")
    run("namespace list", "dev", "text")
    run("namespace status dev", "Description")
    run("namespace inspect dev", '"Name": "dev"')
    run("namespace delete dev", "Successfully deleted")
    run("namespace delete default", "can not delete default namespace", name="default")
    run("var init")
    run("var list -out table", "No matching variables found")
    run("var put -out table app/db user=admin", "admin")
    run("var put -check-index 1 app/db user=other", "Check-and-Set conflict", name="conflict")
    run("var put -force -out json app/db user=root", '"user": "root"', name="force")
    run("var get -item user app/db", "root")
    run("var get absent", "Variable not found", name="absent")
    run("var list -out terse app", "app/db", name="prefix")
    run("var purge app/db", "Successfully purged")
    run("license get", "Nomad Enterprise only endpoint")
    for command in ("list", f"info {UNKNOWN}", f"apply {UNKNOWN}", f"dismiss {UNKNOWN}"):
        run(f"recommendation {command}", "Nomad Enterprise only endpoint")
    api.file("policy.sentinel", "main = rule { true }")
    for command in ("list", "read any", "apply any policy.sentinel", "delete any"):
        run(f"sentinel {command}", "Nomad Enterprise only endpoint")


@scenario("nomad", client=False, compare=False)
def quotas(api):
    """Only Nomad Enterprise has quotas, but the CLI of every edition has their commands."""
    run = _runner(api)
    api.file("quota.hcl", 'name = "small"\nlimit {\n region = "global"\n region_limit {\n cpu = 2500\n }\n}\n')
    for line, phrase in (
        ("quota init", "Example quota specification written"),
        ("quota apply quota.hcl", "Successfully applied"),
        ("quota list", "small"),
        ("quota status small", "0 / 2500"),
        ("quota inspect small", '"CPU": 2500'),
        ("quota delete small", "Successfully deleted"),
    ):
        result = run(line)
        assert result.returncode == 0 and phrase in result.stdout, f"{line}: {result.stdout}{result.stderr}"
