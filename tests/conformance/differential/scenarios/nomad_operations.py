"""What operators do to a running cluster: restart jobs, delete evaluations, tag versions and record a debug archive."""

from client import scenario
from scenarios.nomad_workloads import UNKNOWN, allocation, job, register


def _running(api, count):
    def running(allocations):
        return [one for one in allocations if (one["ClientStatus"], one["DesiredStatus"]) == ("running", "run")]

    return running(api.until("/v1/job/web/allocations", lambda found: len(running(found)) == count))


@scenario("nomad")
def restart_and_debug(api):
    def run(line, *expect, **options):
        api.cli(*line.split(), expect=expect, **options)

    register(api, job("web", group={"Count": 2, "Update": {"MaxParallel": 0}}))
    before = {one["ID"] for one in _running(api, 2)}
    run("job restart -yes -batch-size=50% -batch-wait=100ms -group=g -task=t we", "Job restarted successfully")
    api.compare("a restart keeps allocations", {one["ID"] for one in _running(api, 2)} == before)
    run("job restart -yes -all-tasks -batch-size=2 -on-error=fail web", "Job restarted successfully", name="all tasks")
    run("job restart -yes -reschedule -no-shutdown-delay -batch-size=2 web", "replaced by", name="reschedule")
    api.compare("rescheduling replaces allocations", before.isdisjoint(one["ID"] for one in _running(api, 2)))
    run("job restart -yes -group=x web", name="unknown group")
    run("job restart -yes -task=x web", name="unknown task")
    run("job restart -yes -batch-size=0 web", name="no batch")
    run("job restart -yes -task=t -all-tasks web", name="conflict")
    run("job restart -yes unknown", "No job(s) with prefix or ID", name="unknown job")
    run("job stop we", "Cancelling job stop", name="declined", stdin="n\n")

    run("operator debug -duration=1s -interval=1s -pprof-duration=10ms -output=debug", "Created debug directory")
    written = {path.name for path in (api.directory / "debug").rglob("*")}
    api.compare("debug files", {name: name in written for name in ("jobs.json", "members.json", "monitor.log")})


@scenario("nomad")
def eval_deletion(api):
    needed = register(api, job("web"))
    allocation(api, "web")
    api.delete("/v1/evaluations", {"EvalIDs": [needed]}, name="not paused")
    api.cli("eval", "delete", needed, name="not paused", expect=("paused",))
    settings = api.get("/v1/operator/scheduler/configuration", record=False).json["SchedulerConfig"]
    api.put("/v1/operator/scheduler/configuration", settings | {"PauseEvalBroker": True}, record=False)
    waiting = [api.put("/v1/jobs", job(f"job-{number}"), record=False).json["EvalID"] for number in range(5)]

    api.delete("/v1/evaluations", {}, name="nothing")
    api.delete("/v1/evaluations", "{", name="not JSON", text="")
    api.delete("/v1/evaluations", {"EvalIDs": waiting, "Filter": "a == b"}, name="both")
    api.delete("/v1/evaluations", {"EvalIDs": [UNKNOWN] * 7282}, name="too many")
    api.delete("/v1/evaluations", {"EvalIDs": [waiting[0], UNKNOWN]}, name="unknown")
    api.delete("/v1/evaluations", {"EvalIDs": [needed]}, name="needed", text="is not safe to delete")
    api.delete("/v1/evaluations", {"Filter": "=="}, name="invalid filter", text="")
    api.delete("/v1/evaluations", {"EvalIDs": waiting[:1]})
    api.delete("/v1/evaluations", {"Filter": 'JobID == "job-1" or JobID == "web"'}, name="filter")
    api.cli("eval", "delete", waiting[2], expect=("Successfully deleted 1 evaluation",))
    api.cli("eval", "delete", "-filter", 'Status == "pending"', "-yes", name="filter", expect=("deleted 2 eval",))
    left = api.get("/v1/evaluations", record=False).json
    api.compare("evaluations left", [any(one["ID"] == known for one in left) for known in [needed, *waiting]])


@scenario("nomad", client=False, compare=False)
def version_tags(api):
    def versions(query=""):
        return api.get("/v1/job/web/versions" + query)

    for version in range(2):
        register(api, job("web", Meta={"v": str(version)}))
    tag = api.put("/v1/job/web/versions/golden/tag", {"Version": 0, "Description": "works"}).json
    assert (tag["Name"], tag["Description"]) == ("golden", "works") and tag["TaggedTime"] > 0
    assert "already exists" in api.put("/v1/job/web/versions/golden/tag", {"Version": 0, "Latest": True}).text
    assert api.put("/v1/job/unknown/versions/golden/tag", {}).status == 404
    for version in range(2, 9):
        register(api, job("web", Meta={"v": str(version)}))

    history = versions("?diffs=true&diff_tag=golden").json
    assert [one["Version"] for one in history["Versions"]] == [8, 7, 6, 5, 4, 3, 0]
    assert [(one["VersionTag"] or {}).get("Name") for one in history["Versions"][-2:]] == [None, "golden"]
    assert [diff["Type"] for diff in history["Diffs"]] == ["Edited"] * 6 + ["None"]
    assert versions("?diff_version=0").json["Diffs"] == history["Diffs"]
    assert [versions(query).status for query in ("?diff_tag=x", "?diff_version=1", "?diff_version=x")] == [400] * 3

    assert api.put("/v1/job/web/revert", {"JobID": "web", "JobVersion": 0}).status == 200
    assert api.get("/v1/job/web").json["VersionTag"] is None
    assert [api.delete("/v1/job/web/versions/golden/tag").status for _ in range(2)] == [200, 400]
