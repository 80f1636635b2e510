"""Routes and options that came after Nomad 1.6.3 and Consul 1.7.3, checked against their documentation."""

from client import scenario
from scenarios.more_agents import KEY, agent, wait_for
from scenarios.nomad_workloads import job


@scenario("consul", config=f'encrypt = "{KEY}"', compare=False)
def later_operator_routes(api):
    for number in (1, 2):
        api.put("/v1/agent/service/register", {"ID": f"web-{number}", "Name": "web", "Port": number})
    api.until("/v1/catalog/service/web", lambda instances: len(instances) == 2)
    usage = api.get("/v1/operator/usage").json["Usage"]["dc1"]
    assert [usage[count] for count in ("Nodes", "Services", "ServiceInstances")] == [1, 2, 3], "with `consul`"

    with agent(api, "s2", 9010, {"encrypt": KEY, "server": True, "retry_join": ["127.0.0.1:8301"]}) as second:
        wait_for(second.api, "/v1/status/peers", lambda peers: len(peers) == 2)
        state = api.until("/v1/operator/autopilot/state", lambda found: len(found["Voters"]) == 2 and found["Healthy"])
        statuses = {server_id: server["Status"] for server_id, server in state["Servers"].items()}
        [follower] = set(state["Voters"]) - {state["Leader"]}
        assert statuses == {state["Leader"]: "leader", follower: "voter"}, state

        assert api.post("/v1/operator/raft/transfer-leader?id=unknown").status >= 400
        assert api.post(f"/v1/operator/raft/transfer-leader?id={follower}").json == {"Success": True}
        api.until("/v1/operator/autopilot/state", lambda found: found["Leader"] == follower)


@scenario("nomad", client=False, compare=False)
def preserved_resources(api):
    def memory_after(memory, **options):
        request = job("web") | options
        request["Job"]["TaskGroups"][0]["Tasks"][0]["Resources"] = {"CPU": 100, "MemoryMB": memory}
        assert api.put("/v1/jobs", request).status == 200
        return api.get("/v1/job/web").json["TaskGroups"][0]["Tasks"][0]["Resources"]["MemoryMB"]

    assert memory_after(64, PreserveResources=True) == 64
    assert memory_after(128, PreserveResources=True) == 64
    assert memory_after(128) == 128
