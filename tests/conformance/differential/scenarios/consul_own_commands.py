"""meshctl's commands under the name `consul` print what the real ones print, against either agent."""

import json
import re
import shlex
import subprocess

from client import scenario

#: IDs, hashes, times and indices, which differ between two runs of a command that writes.
VARYING = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f]{64}|\d{4}-\d\d-\d\d [\d:.]+|(?<=Index:) +\d+")
#: Lines that newer releases of Consul do not print.
DROPPED = re.compile(r"^(Legacy:.*)?\n", re.MULTILINE)


def run(api, program, line):
    command = [program, *shlex.split(line)]
    environment = {"PATH": "/usr/bin:/bin", "CONSUL_HTTP_TOKEN": api.token}
    return subprocess.run(command, capture_output=True, text=True, env=environment, cwd=api.directory, timeout=30)


def own(api, line):
    result = run(api, api.directory / "links" / "consul", line)
    assert result.returncode == 0, (line, result.stderr)
    return result.stdout


def same(api, *lines, undo=""):
    """Both programs must give the same exit code and standard output. `undo` runs after each."""
    for line in lines:
        results = []
        for program in (api.real["consul"], api.directory / "links" / "consul"):
            result = run(api, program, line)
            results.append((result.returncode, DROPPED.sub("", VARYING.sub("_", result.stdout))))
            if undo:
                own(api, undo)
        assert results[0] == results[1], (line, results, result.stderr)


@scenario("consul")
def agent_and_catalog(api):
    definition = api.file("db.hcl", 'service {\n name = "db"\n meta { a_b = "c" }\n check { ttl = "10m" }\n}')
    same(api, f"services register {definition}", "services register -name web -port 80 -tag b -tag a -meta k=v")
    assert api.get("/v1/agent/service/db", record=False).json["Meta"] == {"a_b": "c"}
    api.until("/v1/health/checks/db", bool)
    api.until("/v1/catalog/service/web", bool)
    same(api, "members", "members -detailed", "members -wan", "members -status=left", "join", "join 127.0.0.1:1")
    same(api, "catalog datacenters", "catalog nodes", "catalog nodes -detailed", "catalog nodes -service=none")
    same(api, "catalog services", "catalog services -tags -node=n1", "catalog services -datacenter=nowhere")
    same(api, "maint -enable -reason=x", "maint", "maint -disable", "maint -enable -service=web", "maint")
    same(api, "services deregister -id=web", "services deregister", undo="services register -name=web")
    same(api, f"services deregister {definition}", undo=f"services register {definition}")
    same(api, "event -name=e payload", "event -name=e -tag=t", "force-leave nobody", "rtt nobody", "bogus", "kv")
    same(api, "operator raft list-peers", "operator raft remove-peer -id=nobody", "operator autopilot get-config")
    same(api, "operator autopilot set-config -cleanup-dead-servers=false", "operator autopilot get-config")
    same(api, "intention create -meta a=b web db", undo="intention delete web db")
    own(api, "intention create -meta a=b web db")
    same(api, "intention check web db", "intention create web db", "intention get web db", "intention check web")
    same(api, "intention create -replace -deny web db", "intention check web db", "intention match db")
    assert "agent:\n\tcheck" in own(api, "info")
    assert len(own(api, "keygen")) == 45
    if not api.is_real:
        index = own(api, "snapshot save state.snap").split()[-1]
        assert f"Index        {index}\n" in own(api, "snapshot inspect state.snap")
        same(api, "snapshot restore state.snap")


@scenario("consul")
def keys_and_locks(api):
    same(api, "kv put a/b 1", "kv put -flags=7 -base64 a/c/d eA==", "kv put a/e", "kv put /a", "kv put -cas a/b 2")
    same(api, "kv get a/b", "kv get -detailed /a/e", "kv get -recurse a", "kv get -recurse -detailed -base64 a")
    same(api, "kv get -keys a/", "kv get -keys -separator= a/", "kv get none", "kv get -recurse none", "kv export a")
    same(api, "kv put -cas -modify-index=1 a/b 2", "kv delete -cas -modify-index=1 a/b", "kv export none", "kv delete")
    api.file("export.json", own(api, "kv export"))
    same(api, "kv delete -recurse a", "kv import @export.json", "kv import nonsense", "watch -type=key -key=none")
    watched = [run(api, api.real["consul"], "watch -type=key -key=a/b").stdout, own(api, "watch -type=key -key=a/b")]
    assert json.loads(watched[0])["Value"] == json.loads(watched[1])["Value"] == "MQ=="
    same(api, "lock -verbose l 'echo $CONSUL_LOCK_HELD; exit 3'", "lock -child-exit-code l false", "lock l")
    same(api, "lock -shell=false -n=2 s echo '$HOME'", "kv get -keys")
    programs = [api.real["consul"], api.directory / "links" / "consul"]
    for outer, inner in (programs, programs[::-1]):
        for limits, code in (((1, 1), 2), ((2, 2), 0), ((2, 3), 2), ((1, 2), 2)):
            prefix = f"{len(str(outer))}/{limits[0]}{limits[1]}"
            child = f"{inner} lock -timeout=200ms -n={limits[1]} {prefix} true"
            line = f"lock -child-exit-code -n={limits[0]} {prefix} {child}"
            assert run(api, outer, line).returncode == code, line


@scenario("consul", acl=True)
def acls(api):
    api.token = re.search(r"^SecretID: +(\S+)$", own(api, "acl bootstrap"), re.MULTILINE)[1]
    policy = """acl policy create -name=p -description=d -meta -rules='node_prefix "" { policy = "read" }'"""
    role = "acl role create -name=r -policy-name=p -service-identity=web:dc1 -meta"
    same(api, policy, undo="acl policy delete -name=p")
    own(api, policy)
    same(api, role, undo="acl role delete -name=r")
    role_id = json.loads(own(api, f"{role} -format=json"))["ID"]
    create = "acl token create -description=t -policy-name=p -role-name=r -service-identity=db -expires-ttl=1h"
    token = json.loads(own(api, f"{create} -format=json"))["AccessorID"]
    same(api, "acl bootstrap", "acl policy list -meta", "acl policy read -name=p", "acl policy read -name=none")
    same(api, "acl policy update -name=p -description=e", "acl role list", f"acl role read -id={role_id[:8]}")
    same(api, f"acl role update -id={role_id} -name=renamed -description=d", "acl role update -name=renamed")
    same(api, f"acl token read -id={token} -meta", "acl token read -self", "acl token read -id=anonymous")
    same(api, f"acl token update -id={token[:8]} -policy-name=p", f"acl token clone -id={token}", "acl token create")
    same(api, "acl token create -policy-id=global-management -local", "acl set-agent-token none x")
    same(api, f"acl set-agent-token agent {api.token}", "acl token list -token=wrong")
    assert own(api, f"acl token delete -id={token}") == f'Token "{token}" deleted successfully\n'
    assert token not in own(api, "acl token list")
