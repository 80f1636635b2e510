"""Nomad's routes and commands about the agent and the cluster: members, status, operator and snapshots."""

import gzip

from client import scenario
from scenarios.more_agents import KEY, OTHER_KEY, agent, wait_for

ENCRYPT = f'enable_debug = true\nserver {{\n  encrypt = "{KEY}"\n}}'
CLIENT = {
    "enabled": True,
    "network_interface": "lo",
    "cpu_total_compute": 1000,
    "options": {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"},
}


def names(reply):
    return sorted([member["Name"], member["Status"], member["Tags"]["port"]] for member in reply["Members"])


def described(reply):
    """The parts of `agent/self` that do not describe Nomad's internals."""
    config, stats = reply["config"], reply["stats"]
    return {
        "config": {key: config[key] for key in ("Region", "Datacenter", "NodeName", "BindAddr")},
        "enabled": {key: config[key]["Enabled"] for key in ("Server", "Client", "ACL")},
        "http": [config["AdvertiseAddrs"]["HTTP"], config["Ports"]["HTTP"], config["TLSConfig"]["EnableHTTP"]],
        "member": [reply["member"]["Name"], reply["member"]["Status"]],
        "sections": [section for section in ("client", "nomad", "raft", "runtime") if section in stats],
        "leader": [stats.get("nomad", {}).get("leader"), stats.get("raft", {}).get("state")],
    }


@scenario("nomad", config=ENCRYPT)
def agent_and_status(api):
    node = api.get("/v1/nodes", record=False).json[0]["ID"]
    api.get("/v1/agent/self", view=described)
    api.get("/v1/agent/members", values=False)
    api.get("/v1/agent/members", name="names", view=names)
    for query in ("", "?type=server", "?type=client", "?type=other"):
        api.get(f"/v1/agent/health{query}")
    for path in ("status/leader", "status/peers", "regions", "agent/servers"):
        api.get(f"/v1/{path}")
        api.delete(f"/v1/{path}")
    api.get("/v1/status/leader?region=unknown")
    api.put("/v1/agent/servers")
    api.put("/v1/agent/servers?address=127.0.0.1:1", text="")
    api.put("/v1/agent/servers?address=127.0.0.1:4647")

    def sections(reply):
        return sorted(reply.get("HostData", reply))

    for query in ("", "?server_id=leader", "?server_id=n1.global"):
        api.get(f"/v1/agent/host{query}", view=sections)
    api.get("/v1/agent/host?node_id={node}", node=node, view=sections)
    for query in ("log_level=loud", "server_id=unknown", "server_id=a&node_id=b"):
        api.get(f"/v1/agent/monitor?{query}")
    api.get("/v1/agent/monitor?plain=maybe", text="plain")
    for profile in ("goroutine", "threadcreate", "profile?seconds=1"):
        reply = api.get(f"/v1/agent/pprof/{profile}", record=False)
        api.compare(f"the profile {profile}", [reply.status, bool(gzip.decompress(reply.raw))])
    api.compare("the command line", b"\0agent\0-dev" in api.get("/v1/agent/pprof/cmdline", record=False).raw)
    api.get("/v1/agent/pprof/heap", text="")
    api.get("/v1/agent/pprof/unknown")

    api.get("/v1/agent/schedulers", values=False)
    path = "/v1/agent/schedulers/config"
    api.get(path, varying=("num_schedulers",), view=lambda reply: reply | {"enabled_schedulers": None})
    api.put(path, {"num_schedulers": 1, "enabled_schedulers": ["batch"]}, name="without _core")
    api.put(path, {"num_schedulers": 1, "enabled_schedulers": ["cron", "_core"]}, name="unknown type")
    api.put(path, {"num_schedulers": -1}, name="negative")
    api.put(path, {"num_schedulers": 1, "enabled_schedulers": ["batch", "_core"]})

    api.get("/v1/agent/keyring/list", maps=("Keys",))
    for change in ("install", "use", "remove"):
        api.put(f"/v1/agent/keyring/{change}", {"Key": KEY if change != "remove" else OTHER_KEY})
    api.put("/v1/system/gc")
    api.put("/v1/system/reconcile/summaries")
    api.get("/v1/system/gc")

    api.cli("agent-info", expect=("leader = true", "node_id =", "state = Leader"))
    api.cli("agent-info", "-json", expect=('"member"',))
    api.cli("server", "members", expect=("n1.global", "alive", "true"))
    api.cli("server", "members", "-verbose", name="verbose", expect=("role=nomad",))
    api.cli("monitor", "-log-level", "DEBUG", stop_after=1)
    api.cli("monitor", "-server-id", "unknown", expect=("unknown Nomad server",))
    api.cli("node", "config", "-servers", expect=("127.0.0.1:4647",))
    api.cli("node", "config", "-update-servers", "127.0.0.1:4647", expect=("Updated server list",))
    api.cli("system", "gc")
    api.cli("system", "reconcile", "summaries")
    api.cli("operator", "gossip", "keyring", "list", expect=("Key",))
    api.cli("operator", "gossip", "keyring", "generate")
    for change in ("install", "use", "remove"):
        api.cli("operator", "gossip", "keyring", change, KEY if change != "remove" else OTHER_KEY, name=change)
    api.cli("operator", "api", "-X", "GET", "/v1/regions", expect=("global",))
    api.cli("operator", "metrics", expect=("Gauges",))
    api.cli("license", "get")


@scenario("nomad", client=False)
def operator(api):
    api.get("/v1/operator/license")
    api.get("/v1/agent/keyring/list", text="")
    api.get("/v1/agent/health?type=client")
    api.get("/v1/agent/servers", text="")
    api.put("/v1/agent/servers?address=127.0.0.1:4647")
    api.get("/v1/operator/raft/configuration", varying=("Index", "ID"))
    for query in ("", "?id=x", "?address=127.0.0.9:1", "?id=x&address=127.0.0.9:1"):
        api.delete(f"/v1/operator/raft/peer{query}")

    path = "/v1/operator/autopilot/configuration"
    api.get(path)
    settings = {"CleanupDeadServers": False, "LastContactThreshold": "1.5s", "MaxTrailingLogs": 100, "MinQuorum": 0}
    settings["ServerStabilizationTime"] = "1m0s"
    api.put(path, settings)
    index = api.get(path, name="changed").json["ModifyIndex"]
    api.put(path + "?cas={index}", settings, index=index + 100, name="stale")
    api.put(path + "?cas={index}", settings, index=index)
    api.put(path + "?cas=x", settings, text="Error parsing cas value")
    api.put(path, "x", name="no JSON", text="Error parsing autopilot config")
    api.until("/v1/operator/autopilot/health", lambda health: health["Healthy"])
    api.get("/v1/operator/autopilot/health", values=False)

    path = "/v1/operator/scheduler/configuration"
    settings = api.get(path).json["SchedulerConfig"] | {"SchedulerAlgorithm": "spread"}
    api.put(path, settings)
    index = api.get(path, name="changed").json["SchedulerConfig"]["ModifyIndex"]
    api.put(path + "?cas={index}", settings, index=index + 100, name="stale", varying=("Index",))
    api.put(path + "?cas={index}", settings, index=index)
    api.put(path, {"SchedulerAlgorithm": "random"}, name="unknown algorithm")
    api.put(path, "x", name="no JSON", text="")

    key = ("*.KeyID", "*.Algorithm")
    api.until("/v1/operator/keyring/keys", bool)
    first = api.get("/v1/operator/keyring/keys", varying=key).json[0]["KeyID"]
    active = api.put("/v1/operator/keyring/rotate", values=False).json["Key"]["KeyID"]
    api.delete("/v1/operator/keyring/key/{id}", id=active, name="active", text="")
    api.delete("/v1/operator/keyring/key/{id}", id=first)
    api.delete("/v1/operator/keyring/key/unknown")
    api.put("/v1/operator/keyring/rotate?full=true", values=False)

    api.put("/v1/namespace/kept", {"Name": "kept"}, record=False)
    saved = api.get("/v1/operator/snapshot", text="").raw
    api.cli("operator", "snapshot", "save", "saved.snap", expect=("saved.snap",))
    api.cli("operator", "snapshot", "inspect", "saved.snap", expect=("Index", "Term"))
    api.cli("operator", "snapshot", "state", "saved.snap")
    by_request, by_command = "/v1/operator/snapshot", ("operator", "snapshot", "restore", "saved.snap")
    for restore in (lambda: api.put(by_request, saved), lambda: api.cli(*by_command)):
        api.delete("/v1/namespace/kept", record=False)
        restore()
        api.get("/v1/namespaces", name="restored", view=lambda reply: [namespace["Name"] for namespace in reply])
    for name, body in (("no archive", b"x"), ("truncated", saved[: len(saved) // 2])):
        api.put("/v1/operator/snapshot", body, name=name, text="")

    api.cli("operator", "raft", "list-peers", expect=("n1.global", "leader"))
    api.cli("operator", "raft", "remove-peer", "-peer-address", "127.0.0.9:1", expect=("was not found",))
    api.cli("operator", "autopilot", "set-config", "-max-trailing-logs", "77", expect=("Configuration updated",))
    api.cli(
        "operator",
        "autopilot",
        "get-config",
        expect=(
            "MaxTrailingLogs",
            "= 77",
        ),
    )
    api.cli("operator", "scheduler", "set-config", "-memory-oversubscription=true", expect=("updated",))
    api.cli("operator", "scheduler", "get-config", expect=("spread",))
    api.cli("operator", "root", "keyring", "rotate", name="rotate", expect=("active",))
    api.cli("operator", "root", "keyring", "list", name="list", expect=("active", "inactive"))
    api.cli("operator", "root", "keyring", "remove", active, name="remove")
    limits = ("-duration", "2s", "-interval", "1s", "-pprof-duration", "1s", "-pprof-interval", "2s")
    api.cli("operator", "debug", *limits, "-output", "debug", expect=("Created debug directory",))


@scenario("nomad", config=ENCRYPT, client=False)
def joining(api):
    api.put("/v1/agent/join")
    api.get("/v1/agent/join")
    api.put("/v1/agent/join?address=127.0.0.1:1", varying=("error",))
    api.put("/v1/agent/join?address=127.0.0.1:4648&address=127.0.0.1:1", name="itself")
    api.put("/v1/agent/force-leave")
    api.put("/v1/agent/force-leave?node=unknown")
    api.cli("server", "join", "127.0.0.1:1", expect=("Failed to join",))

    with agent(api, "stranger", 9000, {"server": {"enabled": True, "encrypt": OTHER_KEY}}) as stranger:
        stranger.api.put("/v1/agent/join?address=127.0.0.1:4648", name="another key", varying=("error",))

    server = {"server": {"enabled": True, "encrypt": KEY}, "enable_debug": True}
    with agent(api, "s2", 9010, server) as second, agent(api, "s3", 9020, server) as third:
        for path in ("status/leader?stale", "status/peers?stale", "regions"):
            second.api.get(f"/v1/{path}", name="without a cluster")
        second.api.get("/v1/agent/members", name="without a cluster", view=names)
        second.api.get("/v1/agent/self", name="without a cluster", view=described)
        second.api.get("/v1/status/leader", name="without a cluster")
        api.cli("server", "join", f"-address=http://{second.http}", "127.0.0.1:4648", expect=("Joined 1 servers",))
        api.put("/v1/agent/join?address={serf}", serf=third.serf)
        wait_for(third.api, "/v1/status/peers", lambda peers: len(peers) == 3)
        for server in (api, second.api, third.api):
            server.until("/v1/agent/members", lambda reply: len(reply["Members"]) == 3)
        third.api.get("/v1/agent/members", name="three", view=names)
        third.api.get("/v1/agent/host?server_id=s2.global", view=lambda reply: reply["AgentID"])

        with agent(api, "c1", 9030, {"client": CLIENT | {"servers": ["127.0.0.1:9011"]}, "enable_debug": True}) as c1:
            api.until("/v1/nodes", lambda nodes: nodes and nodes[0]["Status"] == "ready")
            c1.api.get("/v1/agent/self", name="a client", view=described)
            c1.api.get("/v1/agent/members", name="a client", view=names)
            c1.api.get("/v1/agent/host?server_id=leader", name="a client", view=lambda reply: reply["AgentID"])
            for path in ("agent/health", "agent/health?type=server", "status/leader", "regions"):
                c1.api.get(f"/v1/{path}", name="a client")

        third.process.kill()
        api.until("/v1/agent/members", lambda reply: "failed" in str(names(reply)) or "left" in str(names(reply)), 90)
        api.cli("server", "force-leave", "s3.global")
        api.until("/v1/status/peers", lambda peers: len(peers) == 2)
