"""`meshctl migrate import` from the real Nomad and Consul into the scenario's server."""

import base64
import contextlib
import dataclasses
import os
import subprocess
from collections.abc import Iterator
from typing import Any

from client import Client, scenario
from scenarios import job_texts
from scenarios.more_agents import agent, wait_for
from scenarios.nomad_job_files import parsed, run, wrapped

CONSUL_MANAGER = "0d1c7a52-6c1e-4b0a-9d55-3f6f0c5a7e11"
CONSUL_ACL = "/v1/mesh/consul/acl"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
BINARY = bytes(range(256))
FLAGS = 2**64 - 1


@contextlib.contextmanager
def real_servers(api: Client) -> Iterator[tuple[Client, Client]]:
    nomad_settings = {"server": {"enabled": True, "bootstrap_expect": 1}, "acl": {"enabled": True}, "region": "eu"}
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": CONSUL_MANAGER, "agent": CONSUL_MANAGER}}
    consul_settings = {"server": True, "bootstrap_expect": 1, "acl": acl, "connect": {"enabled": True}}
    nomad = dataclasses.replace(api, is_real=True, token="")
    consul = dataclasses.replace(api, is_real=True, api="consul", token=CONSUL_MANAGER)
    with (
        agent(nomad, "old-nomad", 14646, nomad_settings, ready="/v1/status/leader") as old,
        agent(consul, "old-consul", 18500, consul_settings, ready="/v1/status/leader") as store,
    ):
        wait_for(old.api, "/v1/status/leader", bool)
        old.api.token = write(old.api, "/v1/acl/bootstrap", None)["SecretID"]
        wait_for(store.api, "/v1/acl/tokens", lambda tokens: len(tokens) == 2)
        yield old.api, store.api


def write(api: Client, path: str, body: Any, method: str = "PUT") -> Any:
    reply = api.request(method, path, body, record=False)
    assert reply.status == 200, f"{path}: {reply.text}"
    return reply.json if reply.raw else None


def read(api: Client, path: str, token: str | None = None) -> Any:
    reply = api.get(path, token=token, record=False)
    assert reply.status == 200, f"{path}: {reply.status} {reply.text}"
    return reply.json


def fill_nomad(nomad: Client) -> dict:
    """Returns a token that may read the jobs of `staging` through a role."""
    write(nomad, "/v1/node/pool/gpu", {"Name": "gpu", "Description": "cards", "Meta": {"a": "b"}})
    write(nomad, "/v1/namespace/staging", {"Name": "staging", "Capabilities": {"DisabledTaskDrivers": ["java"]}})
    write(nomad, "/v1/acl/policy/reader", {"Name": "reader", "Rules": 'namespace "staging" { policy = "read" }'})
    write(nomad, "/v1/acl/role", {"Name": "readers", "Policies": [{"Name": "reader"}]})
    wait_for(nomad, "/v1/operator/keyring/keys", bool)
    write(nomad, "/v1/var/nomad/jobs/web?namespace=staging", {"Items": {"password": "hunter2", "empty": ""}})
    for text in (job_texts.SERVICE, job_texts.BATCH, job_texts.SYSTEM, job_texts.MESH):
        run(nomad, text.replace('region      = "global"', ""))
    text = wrapped(name="web", job='namespace = "staging"\nnode_pool = "gpu"')
    write(nomad, "/v1/jobs", {"Job": parsed(nomad, text), "Submission": {"Source": text, "Format": "hcl2"}})
    run(nomad, wrapped(name="tick", job='type = "batch";periodic {;cron = "* * * * * * *";}'))
    wait_for(nomad, "/v1/jobs?prefix=tick/", bool)
    body = {"Name": "ci", "Type": "client", "Roles": [{"Name": "readers"}], "ExpirationTTL": "1h"}
    return write(nomad, "/v1/acl/token", body)


def fill_consul(consul: Client) -> dict:
    """Returns a token that may read the keys below `app/` through a role."""
    for number in range(100):
        write(consul, f"/v1/kv/many/{number}", str(number))
    write(consul, f"/v1/kv/app/binary?flags={FLAGS}", BINARY)
    write(consul, "/v1/kv/app/large?flags=7", BINARY * 2048)
    write(consul, "/v1/kv/app/folder/", b"")
    write(consul, "/v1/kv/app/odd%20%3F%25%23", b"odd")
    write(consul, "/v1/acl/policy", {"Name": "app", "Rules": 'key_prefix "app/" { policy = "read" }'})
    write(consul, "/v1/acl/role", {"Name": "apps", "Policies": [{"Name": "app"}]})
    write(consul, f"/v1/acl/token/{ANONYMOUS}", {"ServiceIdentities": [{"ServiceName": "public"}]})
    intention = {"SourceName": "front", "DestinationName": "*", "Action": "deny", "Meta": {"by": "ops"}}
    write(consul, "/v1/connect/intentions", intention | {"SourceType": "consul"}, "POST")
    return write(consul, "/v1/acl/token", {"Description": "app", "Roles": [{"Name": "apps"}], "Local": True})


@scenario("nomad", acl=True, client=False, compare=False)
def from_real_servers(api: Client) -> None:
    api.token = write(api, "/v1/acl/bootstrap", None)["SecretID"]
    with real_servers(api) as (nomad, consul):
        nomad_token, consul_token = fill_nomad(nomad), fill_consul(consul)

        def migrate(*flags: str, code: int = 0) -> str:
            sources = ["-nomad-address", "127.0.0.1:14646", "-consul-address", "http://127.0.0.1:18500"]
            tokens = {"MESHCTL_TOKEN": api.token, "NOMAD_TOKEN": nomad.token, "CONSUL_HTTP_TOKEN": consul.token}
            command = [api.meshctl, "migrate", "import", *sources, *flags]
            done = subprocess.run(command, env=os.environ | tokens, capture_output=True, text=True, check=False)
            output = done.stdout + done.stderr
            assert done.returncode == code, output
            assert not any(secret in output for secret in (*tokens.values(), nomad_token["SecretID"], "hunter2")), (
                output
            )
            return output

        assert "is not a meshctl server" in migrate("-address", "127.0.0.1:14646", "-token", nomad.token, code=1)
        assert "rejects the token" in migrate("-consul-token", ANONYMOUS, code=1)
        assert 'Would create job "web" in namespace "staging"' in migrate("-dry-run")
        assert read(api, "/v1/jobs?namespace=*") == []

        assert "one run of a periodic" in migrate()
        check_jobs(api)
        check_data(api)
        check_access(api, nomad_token, consul_token)
        assert "Would" not in migrate("-dry-run")

        write(consul, "/v1/kv/many/1", "changed")
        write(consul, "/v1/kv/many/new", "new")
        write(nomad, "/v1/acl/policy/reader", {"Name": "reader", "Rules": 'namespace "*" { policy = "read" }'})
        write(nomad, "/v1/jobs", {"Job": read(nomad, "/v1/job/agent") | {"Priority": 70}})
        assert migrate(code=1).count("-overwrite replaces it") == 3
        assert [value(api, "many/1"), value(api, "many/new")] == [b"1", b"new"]
        migrate("-overwrite")
        assert [value(api, "many/1"), read(api, "/v1/job/agent")["Priority"]] == [b"changed", 70]

        subprocess.run(
            [api.meshctl, "job", "start", "-detach", "-token", api.token, "agent"], check=True, capture_output=True
        )
        assert not read(api, "/v1/job/agent")["Stop"]
        run(nomad, wrapped(name="foreign").replace("raw_exec", "lxc"))
        assert 'Cannot copy job "foreign"' in migrate("-only", "jobs", "-start-jobs", code=1)
        assert not any(job["Stop"] for job in read(api, "/v1/jobs?namespace=*"))
        api.until("/v1/jobs?prefix=tick/", bool)


def value(api: Client, key: str) -> bytes:
    return base64.b64decode(read(api, f"/v1/kv/{key}")[0]["Value"] or "")


def check_jobs(api: Client) -> None:
    jobs = {job["ID"]: job["Stop"] for job in read(api, "/v1/jobs?namespace=*")}
    assert jobs == dict.fromkeys(("agent", "mesh", "report", "shop", "tick", "web"), True), jobs
    assert [task["Name"] for task in read(api, "/v1/job/mesh")["TaskGroups"][0]["Tasks"]] == ["t"]
    assert read(api, "/v1/job/web/submission?version=0&namespace=staging")["Source"].startswith('job "web"')


def check_data(api: Client) -> None:
    assert read(api, "/v1/node/pool/gpu")["Meta"] == {"a": "b"}
    assert read(api, "/v1/namespace/staging")["Capabilities"]["DisabledTaskDrivers"] == ["java"]
    assert read(api, "/v1/var/nomad/jobs/web?namespace=staging")["Items"] == {"password": "hunter2", "empty": ""}
    assert len(read(api, "/v1/kv/many/?keys")) == 100
    keys = {entry["Key"]: (entry["Flags"], value_of(entry)) for entry in read(api, "/v1/kv/app/?recurse")}
    expected = {"binary": (FLAGS, BINARY), "large": (7, BINARY * 2048), "folder/": (0, b""), "odd ?%#": (0, b"odd")}
    assert keys == {f"app/{name}": entry for name, entry in expected.items()}, list(keys)
    (intention,) = read(api, "/v1/connect/intentions")
    assert [intention[field] for field in ("DestinationName", "Action", "Meta")] == ["*", "deny", {"by": "ops"}]


def value_of(entry: dict) -> bytes:
    return base64.b64decode(entry["Value"] or "")


def check_access(api: Client, nomad_token: dict, consul_token: dict) -> None:
    own = read(api, "/v1/acl/token/self", nomad_token["SecretID"])
    assert [own["AccessorID"], own["ExpirationTime"][:19]] == [
        nomad_token["AccessorID"],
        nomad_token["ExpirationTime"][:19],
    ]
    read(api, "/v1/job/web?namespace=staging", nomad_token["SecretID"])
    assert api.get("/v1/job/shop", token=nomad_token["SecretID"], record=False).status == 403
    assert read(api, f"{CONSUL_ACL}/token/self", consul_token["SecretID"])["AccessorID"] == consul_token["AccessorID"]
    read(api, "/v1/kv/app/binary", consul_token["SecretID"])
    assert api.get("/v1/kv/many/1", token=consul_token["SecretID"], record=False).status == 403
    assert read(api, f"{CONSUL_ACL}/token/{ANONYMOUS}")["ServiceIdentities"][0]["ServiceName"] == "public"
    read(api, f"{CONSUL_ACL}/tokens", CONSUL_MANAGER)
