"""Nomad's routes for jobs, allocations, evaluations, deployments, services and scaling."""

import time

from client import scenario
from scenarios.nomad_workloads import (
    SECOND,
    UNKNOWN,
    VARYING,
    allocation,
    deployment,
    fields,
    job,
    register,
    too_large,
    web,
    without_job,
)

LISTS = ("jobs", "allocations", "evaluations", "deployments")
JOB_STATE = fields("ID", "Namespace", "Status", "Stop", "Stable", "Version", "CreateIndex", "JobModifyIndex")
OF_JOB = ("allocations", "deployments", "deployment", "evaluations", "services", "scale", "summary")


@scenario("nomad", client=False)
def lists(api):
    for name in (*LISTS, "evaluations/count", "services", "scaling/policies", "vars"):
        reply = api.get(f"/v1/{name}", name="empty")
        if name in LISTS:
            api.compare(f"index of the empty {name}", reply.headers["x-nomad-index"])
        api.get(f"/v1/{name}?namespace=unknown")
        api.get(f"/v1/{name}?index=x", text="Invalid index")
        api.get(f"/v1/{name}?index=1&wait=x", text="Invalid wait time")
        api.request("PATCH", f"/v1/{name}")
    api.get("/v1/jobs?region=unknown")
    api.get("/v1/jobs?stale=x", text="stale")
    api.get("/v1/jobs?per_page=x")
    api.get("/v1/jobs?meta=x")
    api.get("/v1/jobs?filter=x", text="")

    api.put("/v1/namespace", {"Name": "other"}, record=False)
    for name in ("a1", "a2", "b1"):
        register(api, job(name, Meta={"team": name[0]}))
    register(api, job("c1", Namespace="other"))
    api.get("/v1/jobs?meta=true")
    for query in ("prefix=a", "namespace=*", "namespace=other", "filter=Meta.team == b", "stale", "pretty"):
        api.get(f"/v1/jobs?{query}", view=fields("ID", "Namespace"))
    api.get("/v1/jobs?filter=Unknown == 1", text="Unknown")
    api.get("/v1/evaluations?per_page=2", view=fields("JobID"))
    for name in ("jobs", "deployments"):
        key = "ID" if name == "jobs" else "JobID"
        first = api.get(f"/v1/{name}?per_page=2", view=fields(key))
        token = first.headers["x-nomad-nexttoken"]
        api.get(f"/v1/{name}?per_page=2&next_token={{next}}", next=token, view=fields(key))
        api.get(f"/v1/{name}?next_token={{next}}", next=token, view=fields(key))
    api.get("/v1/deployments", view=fields("JobID"))
    api.get("/v1/deployments?reverse=true", view=fields("JobID"))
    api.get("/v1/evaluations?reverse=true&per_page=1", view=fields("JobID"))
    for query in ("job=a1", "status=blocked", "filter=JobID == b1", "prefix=11111111"):
        api.get(f"/v1/evaluations?{query}", view=lambda found: sorted((one["JobID"], one["Status"]) for one in found))
    for query in ("", "?filter=JobID == b1", "?prefix=11111111", "?namespace=*"):
        api.get(f"/v1/evaluations/count{query}")
    for query in ("prefix=a", "prefix=zz"):
        api.get(f"/v1/allocations?{query}")

    for path in ("/v1/jobs", "/v1/job/a1", "/v1/job/a1/summary", "/v1/evaluations", "/v1/deployments"):
        index = api.get(path, record=False).headers["x-nomad-index"]
        started = time.monotonic()
        reply = api.get(path + "?index={index}&wait=200ms", index=index, record=False)
        api.compare(f"{path} blocks", [time.monotonic() - started >= 0.2, reply.headers["x-nomad-index"] == index])


@scenario("nomad", client=False)
def job_writes(api):
    api.put("/v1/job/big/plan", too_large(), name="new")
    evaluation = api.put("/v1/jobs", too_large() | {"Submission": {"Source": "text", "Format": "hcl2"}}).json["EvalID"]
    blocked = api.until("/v1/evaluation/{id}", lambda found: found.get("BlockedEval"), id=evaluation)["BlockedEval"]
    api.get("/v1/evaluation/{id}?related=true", id=evaluation)
    api.get("/v1/evaluation/{blocked}", blocked=blocked)
    api.get("/v1/job/big", view=JOB_STATE)
    for query in ("version=0", "version=9", "version=x"):
        api.get(f"/v1/job/big/submission?{query}")
    changed = too_large()
    changed["Job"]["Meta"] = {"k": "v"}
    changed["Job"]["TaskGroups"][0]["Count"] = 2

    def edits(plan):
        group = plan["Diff"]["TaskGroups"][0]
        found = [*plan["Diff"]["Fields"], *group["Fields"]]
        edited = [[one["Name"], one["New"], one["Annotations"] or []] for one in found if one["Type"] != "None"]
        return [plan["Diff"]["Type"], edited, group["Updates"], plan["Index"] == plan["JobModifyIndex"]]

    api.put("/v1/job/big/plan", changed | {"Diff": True}, name="changed", view=edits)
    api.post("/v1/job/big", changed)
    api.get("/v1/job/big/versions", view=lambda found: found | {"Versions": JOB_STATE(found["Versions"])})
    api.get("/v1/job/big/versions?diffs=true", view=lambda found: fields("Type", "ID")(found["Diffs"]))
    api.until("/v1/job/big/deployments", lambda found: len(found) == 2)
    # Nomad lists them in the order of their random IDs.
    states = fields("JobVersion", "Status", "StatusDescription")
    api.get("/v1/job/big/deployments", view=lambda found: states(sorted(found, key=lambda one: one["JobVersion"])))

    for path in ("jobs", "job/big", "job/big/plan", "job/big/revert", "job/big/stable", "job/big/scale"):
        api.put(f"/v1/{path}", name="no body")
        api.put(f"/v1/{path}", "{", name="invalid JSON", text="")
        api.put(f"/v1/{path}", {}, name="empty object", text="")
    for path in ("plan", "revert", "stable", "evaluate", "dispatch", "periodic/force"):
        api.get(f"/v1/job/big/{path}")
    api.put("/v1/jobs", {"Job": {}}, name="no id")
    api.put("/v1/job/other", job("a"))
    api.put("/v1/job/other/plan", job("a"))
    api.put("/v1/jobs?namespace=unknown", job("a"))
    api.put("/v1/jobs", job("a", NodePool="unknown"), name="unknown pool")
    api.put("/v1/jobs", job("big", Type="batch"), name="other type")
    api.put("/v1/jobs", job("a") | {"EvalPriority": 500}, name="priority")
    api.put("/v1/jobs", job("big") | {"EnforceIndex": True, "JobModifyIndex": 0}, name="must be new")
    api.put("/v1/jobs", job("a") | {"EnforceIndex": True, "JobModifyIndex": 1}, name="must exist")
    conflict = "Enforcing job modify index 1: job exists with conflicting job modify index"
    api.put("/v1/jobs", job("big") | {"EnforceIndex": True, "JobModifyIndex": 1}, name="conflict", text=conflict)
    register(api, job("stopped", Stop=True))
    api.get("/v1/job/stopped", view=JOB_STATE)

    register(api, job("par", Type="batch", ParameterizedJob={"Payload": "optional", "MetaRequired": ["a"]}))
    register(api, job("per", Type="batch", Periodic={"Spec": "0 0 1 1 *", "SpecType": "cron", "Enabled": True}))
    for name in ("unknown", "par", "per", "big"):
        api.put(f"/v1/job/{name}/evaluate", {"JobID": name})
        api.put(f"/v1/job/{name}/periodic/force")
        api.put(f"/v1/job/{name}/dispatch", {"Meta": {"a": "1"}})
        for version in (0, 9):
            body = {"JobID": name, "JobVersion": version, "Stable": True}
            api.put(f"/v1/job/{name}/revert", body, name=f"version {version}")
            # Nomad makes an older version the current one when it marks it, so use the one that the revert created.
            current = {"JobVersion": 2} if (name, version) == ("big", 0) else {}
            api.put(f"/v1/job/{name}/stable", body | current, name=f"version {version}")
    for path in ("evaluate", "stable", "revert"):
        api.put(f"/v1/job/big/{path}", {"JobID": "other"}, name="other id")
    api.put("/v1/job/big/revert", {"JobID": "big", "JobVersion": 1, "EnforcePriorVersion": 7}, name="prior version")
    api.put("/v1/job/par/dispatch", {}, name="missing meta")
    api.put("/v1/job/par/dispatch", {"Meta": {"a": "1", "b": "2"}}, name="unknown meta")
    api.put("/v1/job/par/dispatch", {"Meta": {"a": "1"}, "Payload": "!"}, name="invalid payload", text="base64")
    request = {"Meta": {"a": "1"}, "Payload": "aGk="}
    children = [api.put("/v1/job/par/dispatch?idempotency_token=k", request).json["DispatchedJobID"] for _ in "12"]
    api.compare("one job for one token", children[0] == children[1])
    api.get("/v1/job/{child}", child=children[0], view=fields("ParentID", "Dispatched", "Payload", "Meta"))
    api.get("/v1/job/par/summary")

    for path in ("", "/versions", "/submission?version=0", *(f"/{name}" for name in OF_JOB)):
        api.get(f"/v1/job/unknown{path}")
    api.get("/v1/job/big?namespace=unknown")
    api.delete("/v1/job/unknown")
    api.delete("/v1/job/big?purge=x")
    api.delete("/v1/job/per")
    api.delete("/v1/job/big?eval_priority=70")
    api.until("/v1/job/big", lambda found: found["Status"] == "dead")
    api.get("/v1/job/big", name="stopped", view=JOB_STATE)
    api.delete("/v1/job/big?purge=true")
    api.get("/v1/job/big", name="purged")


@scenario("nomad")
def running_jobs(api):
    restart = {"Attempts": 1, "Delay": SECOND // 10, "Interval": 100 * SECOND, "Mode": "fail"}
    again = {"Attempts": 1, "Interval": 999 * SECOND, "Delay": 5 * SECOND, "DelayFunction": "constant"}
    policies = {"RestartPolicy": restart, "ReschedulePolicy": again | {"Unlimited": False}}
    register(api, job("fail", "exit 3", policies, Type="batch"))
    evaluation = register(api, web())
    first, alloc = deployment(api, "web"), allocation(api, "web")
    failed = allocation(api, "fail", "failed")
    api.until("/v1/allocation/{id}", lambda found: found.get("FollowupEvalID"), id=failed)

    for name in OF_JOB:
        view = (lambda found: sorted({one["TriggeredBy"] for one in found})) if name == "evaluations" else None
        api.get(f"/v1/job/web/{name}", view=view, varying=VARYING)
    api.get("/v1/job/web", view=JOB_STATE)
    for query in ("", "&resources=true", "&resources=false", "&task_states=false"):
        reply = api.get(f"/v1/allocations?filter=JobID == web{query}", varying=VARYING)
        api.compare(f"resources are listed{query}", reply.json[0].get("AllocatedResources") is not None)
    api.get("/v1/allocations?task_states=x")
    for kind, known in (("allocation", alloc), ("evaluation", evaluation), ("deployment", first)):
        view = without_job if kind == "allocation" else None
        api.get(f"/v1/{kind}/{{id}}", id=known, view=view, varying=VARYING)
        api.get(f"/v1/{kind}/{{prefix}}", prefix=known[:8])
        api.get(f"/v1/{kind}/{{unknown}}", unknown=UNKNOWN)
        api.get(f"/v1/{kind}s?prefix={{prefix}}", prefix=known[:8], view=fields("JobID"))
        api.request("PATCH", f"/v1/{kind}/{{id}}", id=known)
    api.until("/v1/allocation/{id}/checks", lambda found: [*found.values()][0]["Status"] == "failure", id=alloc)
    for name, ids in (("known", (alloc, evaluation, first)), ("unknown", (UNKNOWN,) * 3)):
        checks = {"view": lambda found: [*found.values()], "varying": ("ID", "Output")}
        api.get("/v1/allocation/{id}/checks", id=ids[0], name=name, **checks)
        api.get("/v1/client/allocation/{id}/checks", id=ids[0], name=name, **checks)
        api.get("/v1/allocation/{id}/services", id=ids[0], name=name, varying=VARYING)
        api.get("/v1/evaluation/{id}/allocations", id=ids[1], name=name, view=fields("Name"))
        api.get("/v1/deployment/allocations/{id}", id=ids[2], name=name, view=fields("Name"))

    for path in ("services", "services?namespace=*", "service/unknown", "service/web?choose=x"):
        api.get(f"/v1/{path}")
    for query in ("", "?choose=1|key", "?filter=a in Tags", "?filter=b in Tags"):
        api.get(f"/v1/service/web{query}", view=fields("ServiceName", "Tags", "Address", "JobID"))
    api.delete("/v1/service/web/unknown")

    policy = api.get("/v1/scaling/policies").json[0]["ID"]
    for query in ("job=web", "job=other", "type=horizontal", "type=vertical"):
        api.get(f"/v1/scaling/policies?{query}", view=len)
    api.get("/v1/scaling/policy/{id}", id=policy)
    api.get("/v1/scaling/policy/{unknown}", unknown=UNKNOWN)
    target = {"Target": {"Group": "g"}}
    for name, body in {
        "above the maximum": target | {"Count": 9},
        "negative": target | {"Count": -1},
        "unknown group": {"Target": {"Group": "other"}, "Count": 1},
        "other job": {"Target": {"Group": "g", "Job": "other"}, "Count": 1},
        "count and error": target | {"Count": 1, "Error": True},
        "error": target | {"Message": "failed", "Error": True, "Meta": {"reason": "test"}},
    }.items():
        api.post("/v1/job/web/scale", body, name=name)
    api.post("/v1/job/unknown/scale", target | {"Count": 1})
    scaled = api.post("/v1/job/web/scale", target | {"Count": 2, "Message": "more", "Meta": {"by": "test"}})
    api.get("/v1/evaluation/{scaling}", scaling=scaled.json["EvalID"], view=fields("TriggeredBy"))
    api.until("/v1/job/web/scale", lambda found: found["TaskGroups"]["g"]["Healthy"] == 2)
    api.get("/v1/job/web/scale", name="scaled")
    deployment(api, "web")

    alloc = allocation(api, "web")
    api.put("/v1/allocation/{id}/stop?no_shutdown_delay=true", id=alloc)
    api.put("/v1/allocation/{unknown}/stop", unknown=UNKNOWN)
    api.until("/v1/allocation/{id}", lambda found: found["ClientStatus"] == "complete", id=alloc)
    ending = fields("DesiredStatus", "DesiredDescription", "ClientDescription", "DesiredTransition", "NextAllocation")
    api.until("/v1/allocation/{id}", lambda found: found.get("NextAllocation"), id=alloc)
    api.get("/v1/allocation/{stopped}", stopped=alloc, view=ending)

    api.until("/v1/job/web/scale", lambda found: found["TaskGroups"]["g"]["Running"] == 2)
    _canaries(api)

    second = api.until("/v1/allocation/{id}", lambda found: found.get("NextAllocation"), id=failed)["NextAllocation"]
    api.until("/v1/allocation/{id}", lambda found: found["ClientStatus"] == "failed", id=second)
    api.get("/v1/allocation/{rescheduled}", rescheduled=failed, view=fields("DesiredStatus", "DesiredDescription"))
    api.get("/v1/allocation/{failed}", failed=second, view=_failure, varying=VARYING)

    register(api, job("slow", group={"ShutdownDelay": 600 * SECOND, "Services": [{"Name": "s", "Provider": "nomad"}]}))
    slow = allocation(api, "slow")
    api.delete("/v1/job/slow?no_shutdown_delay=true")
    api.until("/v1/allocation/{id}", lambda found: found["ClientStatus"] == "complete", id=slow)
    api.get(
        "/v1/allocation/{of_stopped_job}", of_stopped_job=slow, view=fields("DesiredDescription", "DesiredTransition")
    )


def _failure(alloc):
    """The events that end a task. How often it is set up, and the random part of delays, are left out."""
    state = alloc["TaskStates"]["t"]
    events = [event for event in state["Events"] if event["Type"] in ("Terminated", "Restarting", "Not Restarting")]
    events = [event | {"DisplayMessage": event["DisplayMessage"].partition("restarting in")[0]} for event in events]
    return fields("ClientDescription", "RescheduleTracker", "PreviousAllocation")(alloc) | state | {"Events": events}


def _canaries(api):
    progress = fields("Status", "StatusDescription")
    register(api, web("2", Canary=1))
    current = api.until("/v1/job/web/deployment", lambda found: found["TaskGroups"]["g"]["DesiredCanaries"])["ID"]
    api.until("/v1/deployment/{id}", lambda found: found["TaskGroups"]["g"]["HealthyAllocs"], id=current)
    api.get("/v1/deployment/{canaries}", canaries=current)

    def change(verb, name, **body):
        return api.put(f"/v1/deployment/{verb}/{{id}}", {"DeploymentID": current} | body, id=current, name=name)

    for verb in ("fail", "promote", "pause", "allocation-health", "unblock"):
        body = {"DeploymentID": UNKNOWN, "All": True, "HealthyAllocationIDs": [UNKNOWN]}
        api.put(f"/v1/deployment/{verb}/{{unknown}}", body, unknown=UNKNOWN)
    api.get("/v1/deployment/fail/{id}", id=current)
    api.put("/v1/deployment/promote/{id}", id=current, name="no body")
    change("promote", "other id", DeploymentID=UNKNOWN, All=True)
    change("allocation-health", "no allocations")
    change("allocation-health", "unknown allocation", HealthyAllocationIDs=[UNKNOWN])
    change("pause", "pause", Pause=True)
    api.get("/v1/deployment/{paused}", paused=current, view=progress)
    change("pause", "resume", Pause=False)
    change("promote", "all", All=True)
    deployment(api, "web")
    api.get("/v1/deployment/{promoted}", promoted=current, view=progress)
    change("fail", "terminal")

    register(api, web("3", HealthCheck="manual", AutoRevert=True))
    current = deployment(api, "web", "running")
    placed = api.until("/v1/deployment/allocations/{id}", bool, id=current)[0]["ID"]
    change("allocation-health", "unhealthy", UnhealthyAllocationIDs=[placed])
    api.get("/v1/deployment/{failed}", failed=current, view=fields("Status"))
