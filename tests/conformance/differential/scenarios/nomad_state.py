"""Nomad's routes for namespaces, variables, search, events, metrics and maintenance, and those of Nomad Enterprise."""

from client import scenario
from scenarios.nomad_workloads import allocation, deployment, fields, job, register, web

CONTEXTS = [
    "allocs",
    "deployment",
    "evals",
    "jobs",
    "namespaces",
    "node_pools",
    "nodes",
    "plugins",
    "scaling_policy",
    "vars",
    "volumes",
]
TELEMETRY = "telemetry {\n  prometheus_metrics = true\n  publish_node_metrics = true\n}"


@scenario("nomad", client=False)
def namespaces_and_variables(api):
    api.get("/v1/namespaces", varying=("Description",))
    capabilities = {"EnabledTaskDrivers": ["raw_exec"], "DisabledTaskDrivers": ["docker"]}
    api.put("/v1/namespace", {"Name": "dev", "Description": "text", "Meta": {"k": "v"}, "Capabilities": capabilities})
    api.put("/v1/namespace/prod", {"Name": "prod"})
    api.put("/v1/namespace/prod", {"Name": "other"}, name="other name")
    api.put("/v1/namespace", name="no body")
    api.put("/v1/namespace", {"Name": "a b"}, name="invalid name", text='Invalid namespace "a b"')
    api.put("/v1/namespace", {"Name": "limited", "Quota": "unknown"}, name="unknown quota")
    api.get("/v1/namespace/dev")
    api.get("/v1/namespace/unknown")
    api.get("/v1/namespaces?prefix=d", view=fields("Name"))
    api.request("PATCH", "/v1/namespaces")
    register(api, job("web", Namespace="dev"))
    for name in ("dev", "prod", "unknown", "default"):
        api.delete(f"/v1/namespace/{name}")

    items = {"Items": {"k": "v"}}
    index = api.put("/v1/var/app/db", items).json["ModifyIndex"]
    api.post("/v1/var/app/cache?cas=0", items)
    api.put("/v1/var/other?namespace=dev", items)
    for path in ("nomad/jobs/web", "nomad/job-templates/web", "nomad/other", "a.b", "a?namespace=*"):
        api.put(f"/v1/var/{path}", items)
    api.put("/v1/var/a?namespace=unknown", items, view=fields("Path"))
    api.put("/v1/var/a", name="no body")
    api.put("/v1/var/a", {}, name="no items")
    api.put("/v1/var/a", {"Items": {"k": "v" * 70_000}}, name="too large")
    api.put("/v1/var/app/db?cas=0", items)
    api.put("/v1/var/absent?cas=5", items)
    api.put("/v1/var/app/db?cas=x", items, text="cas")
    api.put("/v1/var/app/db?cas={index}", {"Items": {"k": "w"}}, index=index)
    api.get("/v1/var/app/db")
    api.get("/v1/var/absent")
    api.request("PATCH", "/v1/var/app/db")
    api.get("/v1/vars?prefix=app")
    for query in ("namespace=dev", "namespace=*&prefix=oth", "filter=Path == `app/db`"):
        api.get(f"/v1/vars?{query}", view=fields("Namespace", "Path"))
    token = api.get("/v1/vars?per_page=1").headers["x-nomad-nexttoken"]
    api.get("/v1/vars?per_page=1&next_token={next}", next=token)
    for path in ("app/db?cas=1", "app/db", "absent", "absent?cas=3"):
        api.delete(f"/v1/var/{path}")

    for path in ("quotas", "quota-usages", "quota/any", "sentinel/policies", "sentinel/policy/any"):
        api.get(f"/v1/{path}")
    for path in ("recommendations", "recommendation/any", "operator/license"):
        api.get(f"/v1/{path}")
    for path in ("gc", "reconcile/summaries"):
        api.put(f"/v1/system/{path}")
        api.get(f"/v1/system/{path}")


@scenario("nomad", config=TELEMETRY)
def search_events_and_metrics(api):
    register(api, web())
    api.put("/v1/namespace", {"Name": "web-team"}, record=False)
    api.put("/v1/var/web/key", {"Items": {"k": "v"}}, record=False)
    deployment(api, "web")
    alloc = allocation(api, "web")

    for context in ("all", *CONTEXTS):
        api.post("/v1/search", {"Prefix": "we", "Context": context}, name=context, varying=("Index",))
        api.post("/v1/search/fuzzy", {"Text": "we", "Context": context}, name=context, varying=("Index",))
    api.post("/v1/search", {"Prefix": alloc[:8], "Context": "allocs"}, name="id")
    api.post("/v1/search/fuzzy", {"Text": "SH", "Context": "jobs"}, name="command")
    api.post("/v1/search/fuzzy", {"Text": "n1", "Context": "nodes"}, name="node")
    api.post("/v1/search/fuzzy", {"Text": "w", "Context": "all"}, name="too short")
    for path in ("/v1/search", "/v1/search/fuzzy"):
        api.post(path, {"Text": "we", "Context": "other"}, name="unknown context", text="context must be one of")
        api.post(path, name="no body")
        api.get(path)

    def events(batches):
        return [event for batch in batches for event in batch.get("Events", [])]

    def first(batches):
        event = events(batches)[0]
        return event | {"Payload": {name: fields("ID")(record) for name, record in event["Payload"].items()}}

    def stream(query, view=first):
        api.get(f"/v1/event/stream?{query}", stream=0.3, view=view)

    for topic in ("Job", "Job:web", "Allocation:web", "Evaluation", "Deployment", "Node"):
        stream(f"index=0&topic={topic}")
    stream("topic=Service:web", lambda batches: fields("Topic", "Type", "FilterKeys")(events(batches)[0]))
    stream("index=1&topic=Job:other", events)
    stream("index=1&topic=Job&namespace=web-team", events)
    stream("index=1&topic=Job&topic=Deployment", lambda batches: sorted({one["Topic"] for one in events(batches)}))
    stream("index=9223372036854775807&topic=Job", events)
    stream(
        "topic=Allocation",
        lambda batches: fields("NodeName", "TaskResources", "ClientDescription")(
            events(batches)[-1]["Payload"]["Allocation"]
        ),
    )
    for query in ("topic=Evaluation:::*", "topic=Jobs", "index=x"):
        api.get(f"/v1/event/stream?{query}", stream=0.3, view=events, text="index" if "index" in query else None)
    api.put("/v1/event/stream", stream=0.3, view=events)

    def named(metrics):
        wanted = {
            "Counters": "nomad.nomad.rpc.request",
            "Samples": "nomad.nomad.job.list",
            "Gauges": "nomad.client.allocated.memory",
        }
        found = {kind: [one for one in metrics[kind] if one["Name"] == name][:1] for kind, name in wanted.items()}
        return metrics | found

    def has_all(metrics):
        api.get("/v1/jobs", record=False)
        return all(named(metrics)[kind] for kind in ("Counters", "Samples", "Gauges"))

    api.until("/v1/metrics", has_all)
    api.get("/v1/metrics", view=named, values=False)
    api.get("/v1/metrics?format=other", view=len)
    api.put("/v1/metrics")
    text = api.get("/v1/metrics?format=prometheus", values=False).text
    names = {line.partition("{")[0].partition(" ")[0] for line in text.splitlines()}
    for name in (
        "nomad_client_allocated_memory",
        "nomad_nomad_blocked_evals_total_blocked",
        "nomad_nomad_broker_total_ready",
        "nomad_nomad_broker_total_unacked",
        "nomad_nomad_heartbeat_active",
        "nomad_nomad_job_register_count",
        "nomad_nomad_job_summary_running",
        "nomad_nomad_plan_submit_sum",
        "nomad_nomad_rpc_request",
        "nomad_nomad_worker_invoke_scheduler_service",
        "nomad_raft_apply",
        "nomad_raft_commitTime",
    ):
        api.compare(f"metric {name}", name in names)
