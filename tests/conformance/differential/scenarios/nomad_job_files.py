"""Job files: how they are parsed and validated, how registered jobs read back, and what their less common blocks do."""

import functools
from typing import Any

from client import Client, scenario
from scenarios import job_texts
from scenarios.nomad_workloads import allocation

FILES = {"service": job_texts.SERVICE, "batch": job_texts.BATCH, "system": job_texts.SYSTEM}
#: Nomad's servers add constraints on these to groups.
IMPLICIT = ("${attr.consul.version}", "${attr.nomad.service_discovery}")


def wrapped(task: str = "", group: str = "", job: str = "", name: str = "j", script: str = "exec sleep 600") -> str:
    """A job file with one task. Semicolons in the blocks stand for line breaks."""
    job, group, task = (text.replace(";", "\n") for text in (job, group, task))
    config = f'config {{\ncommand = "/bin/sh"\nargs = ["-c", "{script}"]\n}}'
    return (
        f'job "{name}" {{\n{job}\ngroup "g" {{\n{group}\ntask "t" {{\ndriver = "raw_exec"\n{config}\n{task}\n}}\n}}\n}}'
    )


def parsed(api: Client, text: str, **fields: Any) -> dict:
    reply = api.post("/v1/jobs/parse", {"JobHCL": text} | fields, record=False)
    assert reply.status == 200, reply.text
    return reply.json


def run(api: Client, text: str) -> None:
    reply = api.put("/v1/jobs", {"Job": parsed(api, text)}, record=False)
    assert reply.status == 200, reply.text


def without_implicit_constraints(job: dict) -> dict:
    for group in job["TaskGroups"]:
        group["Constraints"] = [one for one in group["Constraints"] or [] if one["LTarget"] not in IMPLICIT] or None
    return job


@scenario("nomad", client=False)
def parsing(api: Client) -> None:
    parse = functools.partial(api.post, "/v1/jobs/parse")
    for name, text in (FILES | {"mesh": job_texts.MESH}).items():
        parse({"JobHCL": text}, name=name)
        parse({"JobHCL": text, "Canonicalize": True}, name=f"{name}, canonical")
    parse({"JobHCL": job_texts.SERVICE, "Variables": "replicas = 4"}, name="variables")
    parse({"JobHCL": job_texts.HCL1, "hclv1": True, "Canonicalize": True}, name="HCL1")
    parse({"JobHCL": 'job "a" {\npriority = 500\ngroup "g" {}\n}'}, name="invalid job")
    parse({"JobHCL": 'job "a" {\ntask "t" {\ndriver = "lxc"\n}\n}'}, name="task without a group")
    parse({"JobHCL": job_texts.HCL1}, name="HCL1 without the flag")
    parse({}, name="no file")
    parse("{", name="no JSON", text="")
    for name, text in {
        "syntax error": 'job "a" {',
        "unknown key": 'job "a" {\nprioritty = 1\n}',
        "wrong type": 'job "a" {\npriority = "high"\n}',
        "no value": 'variable "v" {}\njob "a" {\nregion = var.v\n}',
        "no job": "# nothing",
    }.items():
        parse({"JobHCL": text}, name=name, text="Failed to parse job")
    parse({"JobHCL": 'job "a" {', "hclv1": True}, name="syntax error in HCL1", text="")


@scenario("nomad", client=False)
def validation(api: Client) -> None:
    service = 'network {;port "p" {};};service {;name = "s";port = "p";%s;}'
    check = service % 'check {;interval = "5s";timeout = "1s";%s;}'
    files = FILES | {
        "mesh": job_texts.MESH,
        "odd id": wrapped(name="../a\\t@b%2F"),
        "zero priority": wrapped(job="priority = 0;datacenters = []"),
        "equal migration times": wrapped(group='migrate {;min_healthy_time = "10s";healthy_deadline = "10s";}'),
        "only lifecycle tasks": wrapped(task='lifecycle {;hook = "poststop";}'),
        "many restarts of a task": wrapped(task='restart {;attempts = 30;interval = "5s";}'),
        "numeric port": wrapped(group='service {;name = "s";port = "7000";}'),
        "host name": wrapped(group=service % 'address = "db.example.com";task = "t"'),
        "tag override": wrapped(group=service % "enable_tag_override = true"),
        "upper case check": wrapped(group=check % 'type = "HTTP";protocol = "HTTPS";path = "/"'),
        "host network of the node": wrapped(group='network {;port "p" {;host_network = "${meta.net}";};}'),
        "ports of group and task": wrapped(
            group='network {;port "a" {};}', task='resources {;network {;port "b" {};};}'
        ),
        "rare signal": wrapped(task='kill_signal = "SIGXCPU"'),
        "parent directory": wrapped(task='template {;data = "a";destination = "local/../a";}'),
        "id with a space": wrapped(name="a b"),
        "priority": wrapped(job="priority = 101"),
        "periodic service": wrapped(job='periodic {;cron = "@daily";}'),
        "cron": wrapped(job='type = "batch";periodic {;cron = "soon";}'),
        "many restarts of a group": wrapped(group='restart {;attempts = 30;interval = "5s";}'),
        "count above its bound": wrapped(group="count = 5;scaling {;max = 2;}"),
        "unknown port": wrapped(group='service {;name = "s";port = "p";}'),
        "service name": wrapped(group='service {;name = "a_b";}'),
        "check without a path": wrapped(group=check % 'type = "http"'),
        "escaping template": wrapped(task='template {;data = "a";destination = "../../a";}'),
        "too little memory": wrapped(task="resources {;memory = 1;}"),
    }
    for name, text in files.items():
        api.put("/v1/validate/job", {"Job": parsed(api, text)}, name=name, view=lambda reply: bool(reply["Error"]))
    api.put("/v1/validate/job", {"Job": parsed(api, wrapped())}, name="whole reply")
    api.put("/v1/validate/job", {}, name="no job")
    api.cli("job", "validate", "-hcl1", api.file("old.nomad", job_texts.HCL1), expect=("validation successful",))
    api.cli("job", "validate", api.file("bad.nomad", files["priority"]))
    artifact = wrapped(task='artifact {;source = "hg::https://example.com/a";}')
    api.put(
        "/v1/validate/job", {"Job": parsed(api, artifact)}, name="artifact", view=lambda reply: bool(reply["Error"])
    )


@scenario("nomad", client=False)
def read_back(api: Client) -> None:
    spelled_out = wrapped(
        name="spelled", job='datacenters = ["nowhere"]', group='network {;mode = "host";port "p" {};}'
    )
    for name, text in (FILES | {"spelled out": spelled_out}).items():
        run(api, text)
        identifier = parsed(api, text)["ID"]
        view = without_implicit_constraints
        job = api.get("/v1/job/{id}", id=identifier, name=name, view=view, varying=("Status",)).json
        api.put("/v1/jobs", {"Job": job}, record=False)
        again = api.get("/v1/job/{id}", id=identifier, record=False).json
        assert api.is_real or again["Version"] == 0, f"submitting {name} as it reads back has changed it"
    api.get("/v1/job/agent", name="constraints", view=lambda job: job["TaskGroups"][0]["Constraints"])
    api.get("/v1/scaling/policies")
    vertical = api.get("/v1/scaling/policies?type=vertical", view=len).json
    if not api.is_real:
        policies = [api.get("/v1/scaling/policy/{id}", id=stub["ID"], record=False).json for stub in vertical]
        found = [(one["Type"], one["Target"]["Task"], one.get("Max")) for one in policies]
        assert found == [("vertical_cpu", "server", None), ("vertical_mem", "server", 512)], found


@scenario("nomad", config='client {\n  meta {\n    rack = "r7"\n  }\n}')
def running(api: Client) -> None:
    def output(name: str) -> str:
        identifier = allocation(api, name, "complete")
        return api.get("/v1/client/fs/cat/{id}?path=alloc/log", id=identifier, record=False).text

    hook = (
        'task "{0}" {{;driver = "raw_exec";lifecycle {{;hook = "{0}";}};config {{;command = "/bin/sh";args = {1};}};}}'
    )
    log = "echo $NOMAD_TASK_NAME >> ${NOMAD_ALLOC_DIR}/log"
    hooks = ";".join(hook.format(name, f'["-c", "{log}"]') for name in ("prestart", "poststop"))
    run(api, wrapped('lifecycle {;hook = "poststart";}', hooks, 'type = "batch"', "hooks", log))
    meta = 'type = "batch";meta {;where = "${meta.rack}/${NOMAD_ALLOC_INDEX}";}'
    script = "echo $NOMAD_META_where $COPY > ${NOMAD_ALLOC_DIR}/log"
    run(api, wrapped('env {;COPY = "${NOMAD_META_where}";}', "", meta, "../meta@\\t%2F", script))
    services = (
        'count = 2;network {;port "p" {};};'
        'service {;provider = "nomad";name = "db-${NOMAD_ALLOC_INDEX}-${meta.rack}";port = "p";}'
        ';service {;provider = "nomad";name = "fixed";port = "7000";address = "${meta.rack}.example.com";}'
    )
    run(api, wrapped(group=services, name="names"))
    repeating = 'type = "batch";periodic {;cron = "* * * * * * *";};parameterized {;meta_required = ["who"];}'
    run(api, wrapped(job=repeating, name="both", script="echo $NOMAD_META_who > ${NOMAD_ALLOC_DIR}/log"))

    api.compare("order of hooks", output("hooks"))
    (odd,) = (job["ID"] for job in api.get("/v1/jobs?prefix=..", record=False).json)
    api.compare("id", odd)
    (done,) = _of(api.until("/v1/allocations", lambda found: _of(found, odd, "complete")), odd, "complete")
    api.compare("meta", api.get("/v1/client/fs/cat/{id}?path=alloc/log", id=done["ID"], record=False).text)

    def names(namespaces: list) -> list:
        return sorted(one["ServiceName"] for entry in namespaces for one in entry["Services"])

    api.compare("services", names(api.until("/v1/services", lambda found: {"db-0-r7", "db-1-r7"} <= {*names(found)})))
    api.get("/v1/service/fixed", view=lambda found: sorted({(one["Address"], one["Port"]) for one in found}))

    api.put("/v1/job/both/periodic/force", text="force launch")
    api.compare("runs without a dispatch", api.get("/v1/jobs?prefix=both/", record=False).json)
    dispatched = api.put("/v1/job/both/dispatch", {"Meta": {"who": "me"}}).json["DispatchedJobID"]
    runs = api.until("/v1/jobs?prefix={id}/periodic-", lambda found: len(found) >= 2, id=dispatched)
    api.delete("/v1/job/{id}", id=dispatched, record=False)
    api.compare("a run of the dispatched job", output(runs[0]["ID"]))


def _of(allocations: list, job: str, status: str) -> list:
    return [one for one in allocations if one["JobID"] == job and one["ClientStatus"] == status]
